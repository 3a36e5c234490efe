package api_test

import (
	"context"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

func newerConfig(context.Context, map[string]cluster.ConfigRevision) ([]cluster.ConfigSnapshot, error) {
	return []cluster.ConfigSnapshot{{Path: "/etc/app"}}, nil
}

// A witness is a Consul server, so it can give itself any record.
func TestWitnessGetsNoConfiguration(t *testing.T) {
	s := serve(t, active(), admitter{})
	for _, name := range []string{"n2", "n4"} {
		if got, err := clientOf(t, s.dirs[name]).NewerConfig(t.Context(), s.self, nil); err != nil || len(got) != 1 {
			t.Errorf("%s got %v, %v", name, got, err)
		}
	}
	renew(t, s.ca, s.dirs["n2"], "n2", "127.0.0.2", cluster.Witness)
	for _, kind := range []cluster.Kind{cluster.Witness, cluster.Runner, cluster.Manager} {
		record := s.view.Nodes["n2"]
		record.Kind = kind
		s.view.Nodes["n2"] = record
		_, err := clientOf(t, s.dirs["n2"]).NewerConfig(t.Context(), s.self, nil)
		expectError(t, err, 403, api.CodeForbidden)
	}
}

// The records in Consul say that n1 is a manager, and have its key. Its certificate decides.
func TestConfigurationComesOnlyFromManagers(t *testing.T) {
	s := serve(t, active(), admitter{})
	conf, err := s.dirs["n2"].ManagerClients()
	check(t, err)
	_, err = api.NewMemberClient("", conf).NewerConfig(t.Context(), s.self, nil)
	check(t, err)
	for _, kind := range []cluster.Kind{cluster.Runner, cluster.Witness} {
		renew(t, s.ca, s.dirs["n1"], "n1", "127.0.0.1", kind)
		got, err := api.NewMemberClient("", conf).NewerConfig(t.Context(), s.self, nil)
		if err == nil || !strings.Contains(err.Error(), "certificate of a "+string(kind)) {
			t.Errorf("from a %s: %v, %v", kind, got, err)
		}
	}
}

package api_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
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
	must(t, err)
	_, err = api.NewMemberClient("", conf).NewerConfig(t.Context(), s.self, nil)
	must(t, err)
	for kind, why := range map[cluster.Kind]string{cluster.Runner: "certificate of a runner", cluster.Witness: "doesn't contain any IP SANs"} {
		renew(t, s.ca, s.dirs["n1"], "n1", "127.0.0.1", kind)
		got, err := api.NewMemberClient("", conf).NewerConfig(t.Context(), s.self, nil)
		if err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("from a %s: %v, %v", kind, got, err)
		}
	}
}

func TestWitnessGetsNoJobs(t *testing.T) {
	s := serve(t, active(), admitter{})
	calls := func(name string) []error {
		c := clientOf(t, s.dirs[name])
		_, history := c.JobHistory(t.Context(), s.self, jobs.Filter{})
		_, log := c.JobLog(t.Context(), s.self, jobs.Cursor{ID: 1})
		return []error{history, log}
	}
	must(t, errors.Join(append(calls("n2"), calls("n4")...)...))
	renew(t, s.ca, s.dirs["n2"], "n2", "127.0.0.2", cluster.Witness)
	for _, kind := range []cluster.Kind{cluster.Runner, cluster.Manager, cluster.Witness} {
		record := s.view.Nodes["n2"]
		record.Kind = kind
		s.view.Nodes["n2"] = record
		for _, err := range calls("n2") {
			expectError(t, err, 403, api.CodeForbidden)
		}
	}
	_, err := clientOf(t, s.dirs["n2"]).JobSummaries(t.Context(), s.self) // only names and numbers
	must(t, err)
}

// lagging is a file-sync with one standby that has the files.
type lagging struct{ api.Files }

func (lagging) Wait(_ context.Context, w cluster.FilesWait) error {
	if w.Count > 1 {
		return fmt.Errorf("%w: n3 lacks payroll.pdf", context.DeadlineExceeded)
	}
	return nil
}

// forwardToFiles serves f on a socket, as file-sync does.
func forwardToFiles(t *testing.T, f api.Files) http.Handler {
	t.Helper()
	socket := "@understudy-test-" + rand.Text()
	l, err := net.Listen("unix", socket)
	must(t, err)
	server := &httptest.Server{Listener: l, Config: &http.Server{Handler: api.FilesHandler(f), ReadHeaderTimeout: time.Second}}
	server.Start()
	t.Cleanup(server.Close)
	return api.NewSocketClient(socket).Forward("file-sync")
}

func TestWitnessWaitsForFilesWithoutTheirNames(t *testing.T) {
	s := serve(t, active(), admitter{})
	s.files = forwardToFiles(t, lagging{})
	renew(t, s.ca, s.dirs["n2"], "n2", "127.0.0.2", cluster.Witness)
	record := s.view.Nodes["n2"]
	record.Kind = cluster.Witness
	s.view.Nodes["n2"] = record
	for name, getsNames := range map[string]bool{"n2": false, "n4": true} {
		c := clientOf(t, s.dirs[name])
		must(t, c.WaitFiles(t.Context(), s.self, cluster.FilesWait{Count: 1}))
		err := c.WaitFiles(t.Context(), s.self, cluster.FilesWait{Count: 2})
		expectError(t, err, 504, api.CodeTimeout)
		if strings.Contains(fmt.Sprint(err), "payroll") != getsNames {
			t.Errorf("%s got %v", name, err)
		}
	}
}

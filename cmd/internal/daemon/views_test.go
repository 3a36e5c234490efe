package daemon

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

func TestViewsOfAnotherClusterCountAsFailures(t *testing.T) {
	store := registrytest.Start(t, "127.10.47.11").Client().Store
	if err := store.CreateCluster(t.Context(), cluster.Info{ID: "theirs", Schema: cluster.Schema}); err != nil {
		t.Fatal(err)
	}
	for id, want := range map[string]error{"theirs": nil, "ours": node.ErrOtherCluster} {
		host := &node.Host{Record: node.Record{Info: cluster.Info{ID: id}}, Log: slog.New(slog.DiscardHandler)}
		ctx, cancel := context.WithCancel(t.Context())
		var got error
		_ = Views{Host: host, Store: store}.WatchOrFail(ctx, func(cluster.View) { cancel() }, func(err error) { got = err; cancel() })
		if !errors.Is(got, want) {
			t.Errorf("a host of the cluster %s got the error %v, want %v", id, got, want)
		}
	}
}

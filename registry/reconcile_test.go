package registry_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// Two of three servers are reverted, and commit other entries at the same indexes. Raft later
// replaces the conflicting entries, but no server undoes those that it has applied.
func TestReconcileAfterRevert(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	kept := registrytest.Start(t, "127.10.1.81")
	// They name each other, because Consul saves the members that it knows only every 500 ms.
	reverted := []*registrytest.Server{
		registrytest.Join(t, "127.10.1.82", "127.10.1.83", "127.10.1.81"),
		registrytest.Join(t, "127.10.1.83", "127.10.1.82", "127.10.1.81"),
	}
	all := append([]*registrytest.Server{kept}, reverted...)
	snapshots := []string{t.TempDir(), t.TempDir()}
	for _, s := range reverted {
		must(t, kept.Client().Raft.WaitVoter(ctx, s.Config.Name))
	}
	writeKey(ctx, t, "test/common", all...)
	for i, s := range reverted {
		s.Signal(syscall.SIGSTOP)
		must(t, os.CopyFS(snapshots[i], os.DirFS(s.Config.DataDir)))
		s.Signal(syscall.SIGCONT)
	}
	writeKey(ctx, t, "test/before-revert", all...)

	kept.Signal(syscall.SIGSTOP)
	for _, s := range reverted {
		s.Kill()
	}
	for i, s := range reverted {
		must(t, os.RemoveAll(s.Config.DataDir))
		must(t, os.CopyFS(s.Config.DataDir, os.DirFS(snapshots[i])))
		s.StartAlone()
	}
	writeKey(ctx, t, "test/after-revert", reverted...)
	kept.Signal(syscall.SIGCONT)
	writeKey(ctx, t, "test/reunited", all...)
	if a, b := localKeys(t, kept), localKeys(t, reverted[0]); slices.Equal(a, b) {
		t.Fatalf("the servers agree by themselves, on %v", a)
	}

	must(t, kept.Client().Raft.Reconcile(ctx))
	writeKey(ctx, t, "test/reconciled", all...)
	for _, s := range reverted {
		if a, b := localKeys(t, kept), localKeys(t, s); !slices.Equal(a, b) {
			t.Errorf("%s has %v, but %s has %v", kept.Config.Name, a, s.Config.Name, b)
		}
	}
}

// A real follower gave this answer for 62 of 600 snapshots.
func TestReconcileSurvivesAResetConnection(t *testing.T) {
	var saves, restores atomic.Int32
	agent := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut {
			restores.Add(1)
		} else if saves.Add(1) == 1 {
			http.Error(w, "failed to decode response: connection reset by peer", http.StatusInternalServerError)
		}
	}))
	defer agent.Close()
	c, err := registry.Open(registry.Config{Address: agent.Listener.Addr().String()})
	must(t, err)
	defer c.Close()
	must(t, c.Raft.Reconcile(t.Context()))
	if n := restores.Load(); n != 1 {
		t.Errorf("%d restores, want 1", n)
	}
}

// writeKey writes a key until all the servers have it.
func writeKey(ctx context.Context, t *testing.T, key string, servers ...*registrytest.Server) {
	t.Helper()
	must(t, wait.Until(ctx, 20*time.Millisecond, func() (bool, error) {
		_, _ = kvOf(t, servers[0]).Put(&api.KVPair{Key: key}, nil) // fails while there is no leader
		return !slices.ContainsFunc(servers, func(s *registrytest.Server) bool { return !slices.Contains(localKeys(t, s), key) }), nil
	}))
}

// localKeys returns the keys in a server's own state, or none if it does not answer yet.
func localKeys(t *testing.T, s *registrytest.Server) []string {
	keys, _, _ := kvOf(t, s).Keys("test/", "", &api.QueryOptions{AllowStale: true})
	return keys
}

func kvOf(t *testing.T, s *registrytest.Server) *api.KV {
	// Consul limits the connections from one address, so the polls must not leave theirs open.
	c, err := api.NewClient(&api.Config{Address: s.Address, Token: s.Token, Transport: &http.Transport{DisableKeepAlives: true}})
	must(t, err)
	return c.KV()
}

package watcher_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
	"github.com/understudy-ha/understudy/watcher"
)

// consul adapts a real Consul client for the watcher.
type consul struct{ *registry.Client }

func (c consul) Watch(ctx context.Context, changed func(cluster.View)) error {
	return c.Client.Store.Watch(ctx, changed, nil)
}

// serfPort stands in for a manager's API. The port is open while the manager's agent runs.
type serfPort struct{}

func (serfPort) Probe(ctx context.Context, n cluster.Node) ([]string, string, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", net.JoinHostPort(n.Address, "8301"))
	if err != nil {
		return nil, "", err
	}
	return nil, "", conn.Close()
}

var (
	_ watcher.Views  = consul{}
	_ watcher.Prober = serfPort{}
)

// With three real Consul servers, the Raft leader moves off the active node. When both other nodes
// die, the verdict becomes minority after minority_after.
func TestWatcherOnRealConsul(t *testing.T) {
	addresses := []string{"127.10.5.11", "127.10.5.12", "127.10.5.13"}
	servers := []*registrytest.Server{registrytest.Start(t, addresses[0])}
	client := servers[0].Client()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for _, a := range addresses[1:] {
		servers = append(servers, registrytest.Join(t, a, addresses[0]))
		if err := client.Raft.WaitVoter(ctx, registrytest.NodeName(a)); err != nil {
			t.Fatal(err)
		}
	}
	active := registrytest.NodeName(addresses[0])
	if node, ok, err := client.Raft.Leader(ctx); node != active || !ok || err != nil {
		t.Fatalf("the Raft leader is %q %v %v, want %s", node, ok, err, active)
	}
	fill(ctx, t, client, addresses, active)

	options := realOptions(t, client, active)
	defer runWatcher(ctx, t, options)()

	start := time.Now()
	waitUntil(ctx, t, "the Raft leader leaves the active node", func() error {
		node, ok, err := client.Raft.Leader(ctx)
		if err == nil && (!ok || node == active) {
			err = errors.New("it is " + node)
		}
		return err
	})
	t.Logf("the Raft leader was moved after %s", time.Since(start).Round(10*time.Millisecond))
	waitUntil(ctx, t, "majority", verdictIs(options.Verdict, cluster.Majority))

	servers[1].Kill()
	servers[2].Kill()
	start = time.Now()
	waitUntil(ctx, t, "minority", verdictIs(options.Verdict, cluster.Minority))
	// The last contact was at most two rounds of probes before the kill.
	if took := time.Since(start); took < time.Second {
		t.Errorf("in the minority after %s, minority_after is 2s", took)
	} else {
		t.Logf("in the minority %s after both others were killed, with minority_after 2s", took.Round(10*time.Millisecond))
	}
}

// fill stores a cluster of the nodes in Consul, and gives the lock to the active node.
func fill(ctx context.Context, t *testing.T, client *registry.Client, addresses []string, active string) {
	t.Helper()
	info := cluster.Info{ID: "watcher-test", Schema: cluster.Schema, Options: cluster.Options{"minority_after": "2s"}}
	if err := client.Store.CreateCluster(ctx, info); err != nil {
		t.Fatal(err)
	}
	for _, a := range addresses {
		n := cluster.Node{Name: registrytest.NodeName(a), Address: a, Kind: cluster.Manager}
		if err := client.Store.AddNode(ctx, n); err != nil {
			t.Fatal(err)
		}
	}
	if ok, err := client.Store.SetElected(ctx, cluster.View{}, cluster.Assignment{Node: active, Epoch: 1, Reason: "test"}); !ok || err != nil {
		t.Fatalf("set the elected key: %v %v", ok, err)
	}
	if _, err := client.Lock.Acquire(ctx, cluster.Leader{Node: active, Epoch: 1, Ready: true}, time.Hour, nil); err != nil {
		t.Fatal(err)
	}
}

func verdictIs(file string, want cluster.Verdict) func() error {
	return func() error {
		r, err := statefile.Read[cluster.VerdictReport](file)
		if err == nil && r.Verdict != want {
			err = errors.New("it is " + string(r.Verdict) + ": " + r.Reason)
		}
		return err
	}
}

// waitUntil waits for a condition.
func waitUntil(ctx context.Context, t *testing.T, what string, holds func() error) {
	t.Helper()
	if err := wait.Retry(ctx, 20*time.Millisecond, holds); err != nil {
		t.Fatalf("timed out waiting until %s: %v", what, err)
	}
}

// After a boot during a partition, gossip does not list the other side at all. Two agents that have
// never met are in the same state.
func TestVoterThatGossipForgotIsRejoined(t *testing.T) {
	addresses := []string{"127.10.5.21", "127.10.5.22"}
	client := registrytest.Start(t, addresses[0]).Client()
	registrytest.Start(t, addresses[1])
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	self := registrytest.NodeName(addresses[0])
	fill(ctx, t, client, addresses, self)
	defer runWatcher(ctx, t, realOptions(t, client, self))()
	waitUntil(ctx, t, "gossip has both voters", func() error {
		alive, err := client.Gossip.Alive(ctx)
		if err == nil && len(alive) != len(addresses) {
			err = fmt.Errorf("it has %v", alive)
		}
		return err
	})
}

func realOptions(t *testing.T, client *registry.Client, node string) watcher.Options {
	dir := t.TempDir()
	return watcher.Options{
		Node: node, Verdict: filepath.Join(dir, "verdict.json"), Members: filepath.Join(dir, "members.json"),
		BootWaitOver: dir, // it exists
		Views:        consul{client}, Raft: client.Raft, Gossip: client.Gossip, Prober: serfPort{},
		Gateway: func() (netip.Addr, bool) { return netip.Addr{}, false }, // tests stay on this machine
		Logger:  slog.New(slog.NewTextHandler(t.Output(), nil)),
	}
}

// runWatcher runs a watcher until stop is called.
func runWatcher(ctx context.Context, t *testing.T, options watcher.Options) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error)
	go func() { ended <- watcher.Run(ctx, options) }()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("run: %v", err)
		}
	}
}

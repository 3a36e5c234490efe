package watcher

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
)

// network is a fake of the network and of Consul, as node1 sees them.
type network struct {
	mu        sync.Mutex
	peers     map[string]error    // what a probe of a node returns; nil: it answers
	reaches   map[string][]string // what a node answers
	cannotUse map[string]string   // likewise
	hang      map[string]bool
	pass      map[string]bool // one probe of a node that hangs is let through
	leader    string          // of Raft; empty: none
	silent    string          // answers no read while it is the leader
	agent     error
	heard     time.Time // when the leader last reached the agent's server; zero: just now
	outside   cluster.Tri
	pings     int
	transfers []string
	campaigns int
	lost      []string // members that gossip lists as failed, or not at all
	joined    []string // addresses
	strays    []string // addresses of servers that belong to no member
	removals  []string // the nodes of each RemoveDeadServers
}

func (n *network) change(f func()) { n.mu.Lock(); defer n.mu.Unlock(); f() }

func (n *network) Probe(ctx context.Context, node cluster.Node) ([]string, string, error) {
	n.mu.Lock()
	reached, err, hang := n.reaches[node.Name], n.peers[node.Name], n.hang[node.Name] && !n.pass[node.Name]
	n.pass[node.Name] = false
	unusable := n.cannotUse[node.Name]
	n.mu.Unlock()
	if hang {
		<-ctx.Done()
		return nil, "", ctx.Err()
	}
	return reached, unusable, err
}

func (n *network) Leader(context.Context) (string, bool, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.leader, n.leader != "" && n.agent == nil, n.agent
}

func (n *network) LeaderHeard(context.Context) (time.Time, bool, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	known := n.leader != "" && n.agent == nil
	if n.heard.IsZero() {
		return time.Now(), known, n.agent
	}
	return n.heard, known, n.agent
}

func (n *network) SilentLeader(ctx context.Context, limit time.Duration) (address string) {
	silent := func() (is bool) {
		n.change(func() { is, address = n.leader != "" && n.leader == n.silent, trio().Nodes[n.leader].Address })
		return is
	}
	if silent() && wait.Sleep(ctx, limit) == nil && silent() {
		return address
	}
	return ""
}

func (n *network) Transfer(_ context.Context, to string) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.transfers = append(n.transfers, to)
	n.leader = to
	return nil
}

func (n *network) Campaign(context.Context) error {
	n.change(func() { n.campaigns++ })
	return nil
}

func (n *network) Addresses(context.Context) ([]string, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append([]string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}, n.strays...), nil
}

func (n *network) RemoveDeadServers(_ context.Context, nodes []string) ([]string, error) {
	n.change(func() { n.removals, n.strays = append(n.removals, nodes...), nil })
	return nodes, nil
}

func (n *network) Running(context.Context) ([]string, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	all := []string{"node1", "node2", "node3"}
	return slices.DeleteFunc(all, func(name string) bool { return slices.Contains(n.lost, name) }), n.agent
}

func (n *network) Join(_ context.Context, address string) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.joined = append(n.joined, address)
	return nil
}

func (n *network) Reach(context.Context, netip.Addr) cluster.Tri {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.pings++
	return n.outside
}

// views delivers the views that a test sends.
type views chan cluster.View

func (v views) Watch(ctx context.Context, changed func(cluster.View)) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case view := <-v:
			changed(view)
		}
	}
}

var (
	_ Prober = (*network)(nil)
	_ Raft   = (*network)(nil)
	_ Gossip = (*network)(nil)
	_ Pinger = (*network)(nil)
	_ Views  = views(nil)
)

func trio() cluster.View {
	v := cluster.View{
		Info:    &cluster.Info{ID: "c1"},
		Nodes:   map[string]cluster.Node{"runner1": {Name: "runner1", Kind: cluster.Runner}},
		Elected: cluster.Assignment{Node: "node2", Epoch: 1},
		Leader:  cluster.Leader{Node: "node2", Epoch: 1, Held: true, Ready: true},
	}
	for _, name := range []string{"node1", "node2", "node3"} {
		v.Nodes[name] = cluster.Node{Name: name, Kind: cluster.Manager, Address: "10.0.0." + name[len("node"):]}
	}
	return v
}

// trioWithWitness is trio with that node as a witness. With the name "", it has none.
func trioWithWitness(name string) cluster.View {
	v := trio()
	if node, ok := v.Nodes[name]; ok {
		node.Kind = cluster.Witness
		v.Nodes[name] = node
	}
	return v
}

type fixture struct {
	Options
	network *network
	views   views
	t       *testing.T
}

// healthyTrio returns node1 of three connected nodes. node2 is active, and node3 is Consul's
// leader.
func healthyTrio(t *testing.T) *fixture {
	dir := t.TempDir()
	n := &network{peers: map[string]error{}, hang: map[string]bool{}, pass: map[string]bool{}, leader: "node3", outside: cluster.Yes}
	b := &fixture{network: n, views: make(views, 1), t: t}
	b.views <- trio()
	b.Options = Options{
		Node: "node1", Verdict: filepath.Join(dir, "verdict.json"), Members: filepath.Join(dir, "members.json"),
		Views: b.views, Prober: n, Raft: n, Gossip: n, Pinger: n,
		Gateway: func() (netip.Addr, bool) { return netip.MustParseAddr("10.0.0.1"), true },
		Logger:  slog.New(slog.DiscardHandler),

		BootWaitOver: filepath.Join(dir, "boot-wait-over"),
	}
	b.endBootWait()
	return b
}

// run runs the watcher in the bubble until the function that it returns is called.
func (b *fixture) run() (stop func()) {
	ctx, cancel := context.WithCancel(b.t.Context())
	ended := make(chan error)
	go func() { ended <- Run(ctx, b.Options) }()
	return func() {
		cancel()
		if err := <-ended; err != nil {
			b.t.Errorf("run: %v", err)
		}
	}
}

// expect reads the verdict that the other daemons see.
func (b *fixture) expect(want cluster.Verdict) cluster.VerdictReport {
	b.t.Helper()
	got := b.report()
	if got.Verdict != want {
		b.t.Errorf("verdict %q (%s), want %q", got.Verdict, got.Reason, want)
	}
	if age := time.Since(got.At); age > 2*time.Second {
		b.t.Errorf("the verdict is %s old", age)
	}
	return got
}

func (b *fixture) report() cluster.VerdictReport {
	b.t.Helper()
	synctest.Wait()
	got, err := statefile.Read[cluster.VerdictReport](b.Verdict)
	if err != nil {
		b.t.Fatal(err)
	}
	return got
}

func (b *fixture) cut() {
	b.network.change(func() {
		b.network.leader = ""
		b.network.hang["node2"], b.network.hang["node3"] = true, true
	})
}

func (b *fixture) heal() {
	b.network.change(func() { b.network.leader = "node3"; clear(b.network.hang) })
}

func TestPartitionAndHeal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(3 * time.Second)
		if r := b.expect(cluster.Majority); !slices.Equal(r.Reached, []string{"node1", "node2", "node3"}) {
			t.Errorf("reached %v", r.Reached)
		}
		if b.network.pings != 0 {
			t.Errorf("%d pings while in the majority", b.network.pings)
		}
		b.cut()
		time.Sleep(2 * time.Second)
		b.expect(cluster.Undecided)
		time.Sleep(7 * time.Second)
		b.expect(cluster.Undecided) // 9 s after the cut
		time.Sleep(4 * time.Second)
		if r := b.expect(cluster.Minority); !slices.Equal(r.Missing, []string{"node2", "node3"}) {
			t.Errorf("missing %v", r.Missing)
		}
		b.network.change(func() { b.network.outside = cluster.No })
		time.Sleep(4 * time.Second)
		b.expect(cluster.Isolated)
		b.heal()
		time.Sleep(2 * time.Second)
		b.expect(cluster.Majority)
	})
}

// A Consul outage on every node never causes a minority while the nodes reach each other.
func TestConsulOutageAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.network.change(func() { b.network.leader = "" })
		for range 30 {
			time.Sleep(time.Second)
			b.expect(cluster.Majority)
		}
		b.network.change(func() { b.network.agent = errors.New("connection refused") })
		for range 30 {
			time.Sleep(time.Second)
			b.expect(cluster.Majority)
		}
	})
}

// A dead local agent and refused probes do not make a minority.
func TestOwnAgentRefuses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		b.network.change(func() {
			b.network.agent = errors.New("connection refused")
			b.network.peers["node2"], b.network.peers["node3"] = syscall.ECONNREFUSED, syscall.ECONNREFUSED
		})
		time.Sleep(3 * time.Second)
		for range 30 {
			time.Sleep(time.Second)
			b.expect(cluster.Undecided)
		}
	})
}

// A peer that hangs neither delays the probes of the other nor changes the verdict.
func TestHangingPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		b.network.change(func() { b.network.leader, b.network.hang["node2"] = "", true })
		time.Sleep(3 * time.Second)
		for range 30 {
			time.Sleep(time.Second)
			if r := b.expect(cluster.Majority); !slices.Contains(r.Reached, "node3") {
				t.Errorf("reached %v", r.Reached)
			}
		}
	})
}

// A watcher that restarts while the node is cut off resumes its verdict, although it cannot read
// the members from Consul. It does not resume a stale verdict.
func TestRestartInTheMinority(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		stop := b.run()
		time.Sleep(3 * time.Second)
		b.cut()
		time.Sleep(15 * time.Second)
		b.expect(cluster.Minority)
		stop()
		time.Sleep(time.Second)
		stop = b.run()
		for range 30 {
			time.Sleep(100 * time.Millisecond)
			if r, err := statefile.Read[cluster.VerdictReport](b.Verdict); err != nil || r.Verdict != cluster.Minority {
				t.Fatalf("after the restart: %q (%s) %v, want minority", r.Verdict, r.Reason, err)
			}
		}
		stop()
		time.Sleep(time.Minute)
		defer b.run()()
		time.Sleep(4 * time.Second)
		b.expect(cluster.Undecided)
		time.Sleep(10 * time.Second)
		b.expect(cluster.Minority)
	})
}

// The gateway is still pinged after its route disappears with the link.
func TestGatewayRouteIsGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		gone := false
		b.Gateway = func() (netip.Addr, bool) {
			b.network.mu.Lock()
			defer b.network.mu.Unlock()
			return netip.MustParseAddr("10.0.0.1"), !gone
		}
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.cut()
		b.network.change(func() { gone, b.network.outside = true, cluster.No })
		time.Sleep(20 * time.Second)
		b.expect(cluster.Isolated)
	})
}

// An empty Consul store does not turn the node into a cluster of one.
func TestWipedStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		defer b.run()()
		time.Sleep(3 * time.Second)
		b.views <- cluster.View{}
		b.cut()
		time.Sleep(5 * time.Second)
		if r := b.expect(cluster.Undecided); len(r.Missing) != 2 {
			t.Errorf("missing %v, want node2 and node3", r.Missing)
		}
	})
}

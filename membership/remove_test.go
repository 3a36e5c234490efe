package membership

import (
	"context"
	"crypto/tls"
	"errors"
	"math"
	"net"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

func TestRemovalHandsOverAgain(t *testing.T) {
	for _, c := range []struct {
		elected []string // after each hand-over
		fails   bool
	}{
		{elected: []string{"beta"}},
		{elected: []string{"alpha", "beta"}},
		{elected: []string{"alpha", "alpha", "alpha"}, fails: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			done, last := 0, time.Time{}
			handOver := func(context.Context) error {
				if time.Since(last) < 3*time.Second {
					return errors.New("beta does not stream from alpha")
				}
				done, last = done+1, time.Now()
				return nil
			}
			active := func(context.Context) (string, error) { return c.elected[done-1], nil }
			err := replaceActive(t.Context(), "alpha", handOver, active)
			if (err != nil) != c.fails || done != len(c.elected) {
				t.Errorf("elected %v: %d hand-overs, error %v", c.elected, done, err)
			}
		})
	}
}

// A node that freezes or dies in its hand-over is replaced by a failover. An error would advise
// --force, which also skips the checks for commits and for Consul's quorum.
func TestRemovalContinuesAfterAFailover(t *testing.T) {
	refused := errors.New("the hand-over has failed")
	for active, want := range map[string]error{"beta": nil, "alpha": refused, "": refused} {
		synctest.Test(t, func(t *testing.T) {
			waitForActive := func(ctx context.Context) (string, error) {
				if active == "" {
					<-ctx.Done()
				}
				return active, ctx.Err()
			}
			err := replaceActive(t.Context(), "alpha", func(context.Context) error { return refused }, waitForActive)
			if !errors.Is(err, want) {
				t.Errorf("with the active node %q: error %v, want %v", active, err, want)
			}
		})
	}
}

// A removed node may read only its tombstone. So it knows no members, and refuses their calls.
func TestRemovalWaitsUntilTheNodeHasLeft(t *testing.T) {
	const callsWhileStopping = 4
	var calls atomic.Int32
	r, removed, server := servedRemoval(t, api.Backend{
		View:    func() cluster.View { return cluster.View{Removed: map[string]cluster.Tombstone{"n2": {}}} },
		HasLeft: func() bool { return calls.Add(1) > callsWhileStopping },
	})
	must(t, r.waitForStop(t.Context(), removed))
	if got := calls.Load(); got != callsWhileStopping+1 {
		t.Errorf("the wait ended after %d calls, want %d", got, callsWhileStopping+1)
	}

	calls.Store(math.MinInt32) // it never stops
	short, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := r.waitForStop(short, removed); !errors.Is(err, ErrSkipped) {
		t.Errorf("the wait in vain ended with %v, want ErrSkipped", err)
	}

	server.Close()
	began := time.Now()
	must(t, r.waitForStop(t.Context(), removed))
	if time.Since(began) >= cluster.WithdrawTime {
		t.Error("the removal waited for a node that is down")
	}
}

// servedRemoval returns a removal, and the member n2, whose API the backend serves.
func servedRemoval(t *testing.T, b api.Backend) (Removal, cluster.Node, *httptest.Server) {
	m := newMembers(t)
	n, server := m.serve(b)
	clients, err := m.dirs["n1"].Clients()
	must(t, err)
	return Removal{Peers: api.NewMemberClient(m.nodes["n1"].Address, clients)}, n, server
}

// serve runs the API of n2, and returns that member. By default its view has n1 as a member.
func (m *members) serve(b api.Backend) (cluster.Node, *httptest.Server) {
	t, n := m.t, m.nodes["n2"]
	b.Caller = certs.Peer
	if b.View == nil {
		caller := m.nodes["n1"]
		var err error
		caller.Key, err = m.dirs["n1"].KeyID()
		must(t, err)
		b.View = func() cluster.View { return cluster.View{Nodes: map[string]cluster.Node{"n1": caller}} }
	}
	server := httptest.NewUnstartedServer(api.Handler(b))
	l, err := net.Listen("tcp", n.Address+":0")
	must(t, err)
	conf, err := m.dirs["n2"].ServerTLS()
	must(t, err)
	server.Listener.Close()
	server.Listener = tls.NewListener(l, conf)
	server.Start()
	t.Cleanup(server.Close)
	n.Ports.API = l.Addr().(*net.TCPAddr).Port
	n.Key, err = m.dirs["n2"].KeyID()
	must(t, err)
	return n, server
}

// silentRemoval returns a removal, and the member n2, which does not answer.
func silentRemoval(t *testing.T) (Removal, cluster.Node) {
	m := newMembers(t)
	clients, err := m.dirs["n1"].Clients()
	must(t, err)
	silent := m.nodes["n2"]
	silent.Kind, silent.Ports.API = cluster.Manager, 1
	return Removal{Peers: api.NewMemberClient(m.nodes["n1"].Address, clients)}, silent
}

func TestRemovalWarnsOfMinority(t *testing.T) {
	r, n := silentRemoval(t)
	for _, c := range []struct {
		kind    cluster.Kind
		options cluster.Options
		warns   bool
	}{
		{cluster.Manager, nil, true},
		{cluster.Manager, cluster.Options{"minority_mode": "read-only"}, false},
		{cluster.Runner, nil, false},
	} {
		n.Kind, n.Options = c.kind, c.options
		view := cluster.View{Nodes: map[string]cluster.Node{n.Name: n}}
		if got := r.Warnings(t.Context(), view, n.Name); (len(got) > 0) != c.warns {
			t.Errorf("%+v: the warning is %q", c, got)
		}
	}
}

// reportingNode only reports.
type reportingNode struct {
	api.Node
	report cluster.Report
}

func (n reportingNode) Report(context.Context) cluster.Report { return n.report }

func TestRemovalWarnsOfMinorityWrites(t *testing.T) {
	for name, c := range map[string]struct {
		partition *cluster.Partition
		warns     bool
	}{
		"it was in no minority":  {nil, false},
		"it followed a minority": {&cluster.Partition{Active: "n3"}, false},
		"it served a minority":   {&cluster.Partition{Active: "n2"}, true},
	} {
		r, n, _ := servedRemoval(t, api.Backend{Node: reportingNode{report: cluster.Report{Partition: c.partition}}})
		view := cluster.View{Nodes: map[string]cluster.Node{n.Name: n}}
		if got := r.Warnings(t.Context(), view, n.Name); (len(got) > 0) != c.warns {
			t.Errorf("%s: the warning is %q", name, got)
		}
	}
}

// The removal clears the alarm kept-writes, and no command reads the exports of a removed node.
func TestRemovalWarnsOfExports(t *testing.T) {
	const id = "20261121T081500Z-n2-epoch5"
	for _, partition := range []*cluster.Partition{nil, {Active: "n2"}} {
		report := cluster.Report{Partition: partition, Vitals: cluster.Vitals{KeptWrites: []string{id}}}
		r, n, _ := servedRemoval(t, api.Backend{Node: reportingNode{report: report}})
		view := cluster.View{Nodes: map[string]cluster.Node{n.Name: n}}
		if got := r.Warnings(t.Context(), view, n.Name); !strings.Contains(strings.Join(got, " "), id) {
			t.Errorf("with the partition %v, the warning is %q", partition, got)
		}
	}
}

func TestRemovalSkipsTheFilesOfSilentNode(t *testing.T) {
	r, n := silentRemoval(t)
	r.WaitFiles = func(context.Context, cluster.Node, ...string) error { return errBroken }
	var shown error
	steps := []step{{"wait", func(ctx context.Context) error { return r.saveFiles(ctx, n) }}}
	must(t, runAll(t.Context(), steps, func(_ string, _ bool, err error) { shown = err }))
	if !errors.Is(shown, ErrSkipped) {
		t.Errorf("the step ended with %v, want ErrSkipped", shown)
	}
}

// The node is no longer listed, so the operator would take the removal for complete.
func TestAnInterruptedRemovalAsksForARepeat(t *testing.T) {
	reg, err := registry.Open(registry.Config{Address: "127.0.0.1:1"})
	must(t, err)
	defer reg.Close()
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	r := Removal{Registry: reg}
	for _, err := range []error{r.Remove(ctx, cluster.View{}, "n2", func(string, bool, error) {}), r.expel(ctx, "n2")} {
		if !errors.Is(err, errUnfinished) {
			t.Errorf("got %v", err)
		}
	}
}

// Such a node would never read its tombstone, and a forced promotion asks only members.
func TestRemovalRefusesANodeThatServesWithoutTheLock(t *testing.T) {
	for name, c := range map[string]struct {
		open, held, paused, untrusted, down bool
		refuses                             bool
	}{
		"it serves without the lock": {open: true, refuses: true},
		"it is fenced":               {},
		"it is down":                 {open: true, down: true},
		"it holds the lock":          {open: true, held: true},
		"the cluster is paused":      {open: true, paused: true},
		"it is not trusted":          {open: true, untrusted: true},
	} {
		r, n, server := servedRemoval(t, api.Backend{Node: reportingNode{report: cluster.Report{Open: c.open}}})
		r.Force, r.Untrusted = true, c.untrusted
		view := cluster.View{
			Info: &cluster.Info{}, Nodes: map[string]cluster.Node{n.Name: n},
			Elected: cluster.Assignment{Node: n.Name}, Leader: cluster.Leader{Node: n.Name, Held: c.held},
		}
		if c.paused {
			view.Info.Paused = &cluster.Pause{}
		}
		if c.down {
			server.Close()
		}
		// A compromised node can claim to be open, so the error must say how to remove it anyway.
		err := r.checkNotServing(t.Context(), view, n.Name)
		if (err != nil) != c.refuses || err != nil && !strings.Contains(err.Error(), "--rotate-keys") {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

// A dead node holds the lock until its session expires. The election then needs both standbys.
func TestRemovalDoesNotRelyOnASilentActiveNode(t *testing.T) {
	r, active, server := servedRemoval(t, api.Backend{})
	active.Kind = cluster.Manager
	view := cluster.View{
		Nodes:   map[string]cluster.Node{active.Name: active, "b": {Kind: cluster.Manager}, "c": {Kind: cluster.Manager}},
		Elected: cluster.Assignment{Node: active.Name, Epoch: 1},
		Leader:  cluster.Leader{Node: active.Name, Epoch: 1, Held: true, Ready: true},
		Sync:    cluster.SyncSet{Epoch: 1, Active: active.Name, Members: []string{"b", "c"}, K: 1},
	}
	must(t, r.checkCommits(t.Context(), view, "c"))
	server.Close()
	if err := r.checkCommits(t.Context(), view, "c"); err == nil || !strings.Contains(err.Error(), active.Name+" does not answer") {
		t.Errorf("c may have the only copy of a commit, and the error must name the silent node; got %v", err)
	}
}

package membership

import (
	"context"
	"crypto/tls"
	"errors"
	"math"
	"net"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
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

// A removed node may read only its tombstone. So it knows no members, and refuses their calls.
func TestRemovalWaitsUntilTheNodeHasLeft(t *testing.T) {
	const callsWhileStopping = 4
	m := newMembers(t)
	removed := m.nodes["n2"]
	var calls atomic.Int32
	server := httptest.NewUnstartedServer(api.Handler(api.Backend{
		Caller:  certs.Peer,
		View:    func() cluster.View { return cluster.View{Removed: map[string]cluster.Tombstone{"n2": {}}} },
		HasLeft: func() bool { return calls.Add(1) > callsWhileStopping },
	}))
	l, err := net.Listen("tcp", removed.Address+":0")
	must(t, err)
	conf, err := m.dirs["n2"].ServerTLS()
	must(t, err)
	server.Listener.Close()
	server.Listener = tls.NewListener(l, conf)
	server.Start()
	defer server.Close()
	removed.Ports.API = l.Addr().(*net.TCPAddr).Port
	removed.Key, err = m.dirs["n2"].KeyID()
	must(t, err)
	clients, err := m.dirs["n1"].Clients()
	must(t, err)

	r := Removal{Peers: api.NewMemberClient(m.nodes["n1"].Address, clients)}
	must(t, r.withdraw(t.Context(), removed))
	if got := calls.Load(); got != callsWhileStopping+1 {
		t.Errorf("the wait ended after %d calls, want %d", got, callsWhileStopping+1)
	}

	calls.Store(math.MinInt32) // it never stops
	short, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := r.withdraw(short, removed); !errors.Is(err, ErrSkipped) {
		t.Errorf("the wait in vain ended with %v, want ErrSkipped", err)
	}

	server.Close()
	began := time.Now()
	must(t, r.withdraw(t.Context(), removed))
	if time.Since(began) >= withdrawTimeout {
		t.Error("the removal waited for a node that is down")
	}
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
		if got := r.MinorityWarning(t.Context(), view, n.Name); (got != "") != c.warns {
			t.Errorf("%+v: the warning is %q", c, got)
		}
	}
}

func TestRemovalSkipsTheFilesOfSilentNode(t *testing.T) {
	r, n := silentRemoval(t)
	r.WaitFiles = func(context.Context, cluster.Node, ...string) error { return errBroken }
	var shown error
	steps := []step{{"wait", func(ctx context.Context) error { return r.saveFiles(ctx, n) }}}
	must(t, inTurn(t.Context(), steps, func(_ string, _ bool, err error) { shown = err }))
	if !errors.Is(shown, ErrSkipped) {
		t.Errorf("the step ended with %v, want ErrSkipped", shown)
	}
}

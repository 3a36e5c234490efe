package filesync

import (
	"context"
	"maps"
	"sync"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// shutDown stops the node as a clean shutdown of its host does.
func (s *testNode) shutDown() {
	must(s.t, s.engine.Drain(s.t.Context()))
	s.stop()
	s.boot()
}

// pretendFirstScan keeps the folder unready and unchanged until finish is called.
func (s *testNode) pretendFirstScan(peer *testNode) (finish func()) {
	f := s.engine.folders[0]
	session, _ := f.state()
	f.writing.Lock()
	f.setState(nil, nil)
	finish = sync.OnceFunc(func() {
		f.writing.Unlock()
		f.setState(session, nil)
	})
	s.t.Cleanup(finish)
	eventually(s.t, peer.name+" notices", func() bool { return !peer.engine.comparePeers()[s.name].ready })
	return finish
}

// All hosts go down, the standby first. What the application saves at its stop is no damage.
func TestAShutdownWithoutPeersRecordsTheLastChanges(t *testing.T) {
	for _, next := range []string{"a", "b"} {
		t.Run(next+" is active next", func(t *testing.T) {
			st, a, b := pair(t)
			a.write("dump", "old")
			a.sendTo(b)
			b.shutDown()
			eventually(t, "a notices", func() bool { return !a.engine.comparePeers()["b"].ready })
			s, _ := a.engine.folders[0].state()
			s.writing.Lock() // as if the file took long to read
			time.AfterFunc(300*time.Millisecond, s.writing.Unlock)
			a.write("dump", "saved at the stop")
			a.shutDown()

			st.activate(next, 2)
			a.run()
			b.run()
			inSync(t, 2, a, b)
			a.sendTo(b)
			b.sendTo(a)
			if want := map[string]string{"dump": "saved at the stop"}; !maps.Equal(b.contents(), want) {
				t.Errorf("b has %v, want %v", b.contents(), want)
			}
		})
	}
}

// The hosts reboot in turn, or the active one reboots just after an upgrade of the package.
func TestAShutdownWaitsForFirstScans(t *testing.T) {
	for i, name := range []string{"here", "on the successor"} {
		t.Run(name, func(t *testing.T) {
			st, nodes := running(t, "a", "b")
			a, b := nodes[0], nodes[1]
			finish := nodes[i].pretendFirstScan(nodes[1-i])
			a.write("upload", "1")
			st.activate("b", 2)
			time.AfterFunc(300*time.Millisecond, finish)
			must(t, a.engine.Drain(t.Context()))
			if b.read("upload") != "1" {
				t.Error("a would stop before b has its file")
			}
		})
	}
}

func TestAStandbysShutdownWaitsForNoFirstScan(t *testing.T) {
	_, a, b := pair(t)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	a.pretendFirstScan(b)
	must(t, b.engine.Drain(ctx))
	b.pretendFirstScan(a)
	must(t, b.engine.Drain(ctx))
}

// The node leaves Consul only after file-sync has stopped, and "nodes remove" waits 30 s for that.
func TestARemovedNodeWaitsForNoFirstScan(t *testing.T) {
	st, a, b := pair(t)
	a.pretendFirstScan(b)
	st.activate("b", 2)
	st.change(func(v *cluster.View) {
		delete(v.Nodes, "a")
		v.Removed = map[string]cluster.Tombstone{"a": {}}
		v.Leader.Epoch = 3
	})
	eventually(t, "a has that view", func() bool { return a.engine.role.get().epoch == 3 })
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	must(t, a.engine.Drain(ctx))
}

package filesync

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// With millions of names, comparing an index takes longer than silenceTimeout.
func TestABusyPeerIsNotSilent(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	link := b.engine.network.all()["a"].link.Load()
	a.engine.folders[0].with(func(*replica.Replica) { time.Sleep(silenceTimeout + 2*heartbeatEvery) })
	select {
	case <-link.ended:
		t.Error("b has ended the connection")
	default:
	}
}

func TestAChangeBehindALongScanCountsAsLag(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	s.writing.Lock() // no scan can end
	defer s.writing.Unlock()
	a.write("first", "1")
	eventually(t, "a reports a lag", func() bool {
		a.write("invoice", "1")
		return a.engine.Report().Peers["b"].Unhashed > 0
	})
}

package watcher

import (
	"errors"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

// longEnough is the longest time until the verdict names an unusable leader.
const longEnough = unusableAfter + 3*(tryTimeout+2*tryEvery)

func TestVerdictNamesAnUnusableLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := healthyTrio(t)
		n := b.network
		defer b.run()()
		expect := func(silent string, after time.Duration, want string) {
			t.Helper()
			n.change(func() { n.silent = silent })
			time.Sleep(after)
			if got := b.report().UnusableLeader; got != want {
				t.Errorf("the unusable leader is %q, want %q", got, want)
			}
		}
		for range 5 { // one answer restarts the count
			expect("node3", unusableAfter, "")
			expect("", 2*tryTimeout, "")
		}
		expect("node3", longEnough, "node3")
		n.change(func() { n.leader = "node2" })
		expect("node2", unusableAfter, "") // so does another leader
		expect("node2", longEnough, "node2")
		expect("", 2*tryTimeout, "")
		n.change(func() { n.leader = "" })
		expect("", unusableAfter/2, "") // an election takes its time
		expect("", unusableAfter, cluster.AnyLeader)
		n.change(func() { n.agent = errors.New("down") }) // it could not vote
		expect("", 2*tryTimeout, "")
	})
}

// silentLeader runs node1 until it has found node3 unusable. node2 says that it cannot use the
// voter node2Says. The node witness, if any, is a witness.
func silentLeader(t *testing.T, witness, node2Says string) (n *network, stop func()) {
	b, v := healthyTrio(t), trioWithWitness(witness)
	b.network.silent, b.network.cannotUse = "node3", map[string]string{"node2": node2Says}
	stop = b.run()
	b.views <- v
	time.Sleep(longEnough)
	return b.network, stop
}

func (n *network) wantCampaigns(t *testing.T, after time.Duration, least, most int) {
	t.Helper()
	time.Sleep(after)
	n.change(func() {
		if n.campaigns < least || n.campaigns > most {
			t.Errorf("started %d elections, want %d to %d", n.campaigns, least, most)
		}
	})
}

func TestUnusableLeaderIsReplacedAndAvoided(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, stop := silentLeader(t, "node3", "node3")
		defer stop()
		n.wantCampaigns(t, 0, 1, 2)
		n.wantCampaigns(t, 45*time.Second, 3, 3) // node3 wins each time, and the pause doubles
		n.change(func() { n.leader = "node1" })
		n.wantTransfers(t, 30*time.Second) // a standby would otherwise yield to the witness
		n.wantCampaigns(t, 0, 3, 3)
	})
}

// The peer cannot win an election by itself, because this node still hears the leader.
func TestUnusableLeaderIsReplacedIfThePeerHearsNone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, stop := silentLeader(t, "node3", cluster.AnyLeader)
		defer stop()
		n.wantCampaigns(t, 0, 1, 2)
	})
}

func TestUnusableLeaderIsKept(t *testing.T) {
	for name, c := range map[string]struct{ witness, node2Says string }{
		"the peer can use it, or has the former version": {},
		"the peer names another leader":                  {node2Says: "node1"},
		"this node is a witness":                         {witness: "node1", node2Says: "node3"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n, stop := silentLeader(t, c.witness, c.node2Says)
				defer stop()
				n.wantCampaigns(t, firstBackoff, 0, 0)
			})
		})
	}
}

// lapse makes the peers fall silent and answer again, a number of times.
func (n *network) lapse(times int, peers ...string) {
	for range times {
		for _, result := range []error{nil, syscall.EHOSTUNREACH, nil} {
			for _, peer := range peers {
				n.change(func() { n.peers[peer] = result })
			}
			time.Sleep(2 * probeEvery)
		}
	}
}

func TestLateProbesMeanLoss(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		took  []time.Duration // repeated for a minute
		lossy bool
	}{
		"a quick link":              {[]time.Duration{ms, 3 * ms}, false},
		"a slow link":               {[]time.Duration{300 * ms, 340 * ms}, false},
		"a busy host":               {[]time.Duration{ms, 150 * ms}, false},
		"a lost packet every 10 s":  {append(slices.Repeat([]time.Duration{ms}, 19), 205*ms), false},
		"one in every third probe":  {[]time.Duration{ms, ms, 205 * ms}, true},
		"likewise on the slow link": {[]time.Duration{300 * ms, 300 * ms, 800 * ms}, true},
	} {
		var l lapses
		now, steady := time.Now(), []lapses{{answered: true}}
		for i := range int(time.Minute / probeEvery) {
			now = now.Add(probeEvery)
			l = l.next(now, connectivity.ProbeAnswered, c.took[i%len(c.took)], nil)
		}
		if got := l.indicateLoss(now, steady, nil); got != c.lossy {
			t.Errorf("%s: indicateLoss returns %t", name, got)
		}
	}
}

// Reads through the leader node3 pass, but its probes keep timing out.
func TestLeaderOnALossyLinkIsReplaced(t *testing.T) {
	for name, c := range map[string]struct {
		lapses    int
		lossy     []string
		node2Says string
		campaigns int
	}{
		"both followers see it": {lossyLapses, []string{"node3"}, "node3", 1},
		"not often enough":      {lossyLapses - 1, []string{"node3"}, "node3", 0},
		"only this node":        {lossyLapses, []string{"node3"}, "", 0},
		"all peers fall silent": {lossyLapses, []string{"node2", "node3"}, "node3", 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := healthyTrio(t)
				n := b.network
				n.leader, n.cannotUse = "node3", map[string]string{"node2": c.node2Says}
				defer b.run()()
				n.lapse(c.lapses, c.lossy...)
				n.wantCampaigns(t, 3*tryEvery, c.campaigns, c.campaigns)
			})
		})
	}
}

package monitor

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/monitor/channel"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// Without a majority of working disks, Consul keeps its leader and answers reads. It still shows
// the lock of a node that has stopped serving.
func TestAlertIsSentWhileConsulStoresNothing(t *testing.T) {
	t.Run("the active node's monitor works", func(t *testing.T) { consulStoresNothing(t, false, "a") })
	t.Run("the whole active host hangs", func(t *testing.T) { consulStoresNothing(t, true, "b") })
}

func consulStoresNothing(t *testing.T, activeHangs bool, sender string) {
	synctest.Test(t, func(t *testing.T) {
		var hangs atomic.Bool
		c := &trio{notifiers: map[string]*notifier{}, epoch: 1, active: "a"}
		update := func(ctx context.Context, change func(*alert.Ledger)) (alert.Ledger, error) {
			if !hangs.Load() {
				return c.update(ctx, change)
			}
			stored, _ := c.update(ctx, func(*alert.Ledger) {})
			l := stored.Clone()
			if change(&l); sameJSON(l, stored) {
				return l, nil
			}
			time.Sleep(8 * time.Second)
			return l, errors.New("timeout")
		}
		trackers, hasConsul := map[string]*alert.Tracker{}, map[string]bool{}
		for _, name := range managers {
			host := &node.Host{Log: slog.New(slog.DiscardHandler)}
			host.Record.Node, host.Config.Alerts.Repeat = cluster.Node{Name: name, Kind: cluster.Manager}, time.Hour
			n := newNotifier(host, &registry.Client{})
			host.Record.Node.Kind = cluster.Witness // leaves out the channel "events", which needs Consul
			n.outboxes[1].update, n.local.write = update, func(string, any) error { return nil }
			n.channels = []channel.Channel{{Name: "mail", Send: c.send}}
			c.notifiers[name], trackers[name], hasConsul[name] = n, &alert.Tracker{}, true
			go n.run(t.Context())
		}
		run := func(d time.Duration) { // as monitor.round
			for range d / unwatched.poll {
				all := c.snapshot()
				for i, n := range all.Nodes {
					all.Nodes[i].Report.Vitals.HasConsul = hasConsul[n.Name]
				}
				isSilent := activeHangs && hangs.Load()
				if isSilent {
					all.Nodes[0].Online, all.Nodes[0].Report = false, cluster.Report{}
				}
				for name, n := range c.notifiers {
					if isSilent && name == "a" {
						continue
					}
					s := all
					s.Self, s.NoConsul = name, cmp.Or(s.NoConsul, n.whyUnwritable())
					trackers[name].Observe(s)
					hasConsul[name] = !s.IsStale()
					n.observe(alert.Input{Snapshot: s, Tracker: trackers[name].Clone()})
				}
				time.Sleep(unwatched.poll)
			}
		}
		isRaised := func() bool {
			l := c.notifiers[sender].local.get()
			return slices.ContainsFunc(l.Alarms(), func(a health.Alarm) bool { return a.Kind == health.NoConsul })
		}

		run(time.Minute)
		hangs.Store(true)
		if run(2 * time.Minute); !isRaised() {
			t.Error("the alarm no-consul is not raised")
		}
		run(10 * time.Minute)
		c.expect(t, alert.RaiseAlarm)
		hangs.Store(false)
		run(time.Minute)
		if c.expect(t, alert.RaiseAlarm, alert.ClearAlarm); isRaised() {
			t.Error("the alarm no-consul is not cleared")
		}
	})
}

// Only a write shows that Consul stores nothing. But the managers must not answer each other's
// writes. Their clocks can differ, and an earlier build rounds the time down.
func TestEachManagerWritesTwiceAMinute(t *testing.T) {
	for name, other := range map[string]func(*alert.Ledger){
		"a quiet cluster":  func(*alert.Ledger) {},
		"another clock":    func(l *alert.Ledger) { l.Touched = time.Now().Add(time.Minute) },
		"an earlier build": func(l *alert.Ledger) { l.Touched = time.Now().Truncate(5 * time.Minute) },
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { countWrites(t, other) }) })
	}
}

func countWrites(t *testing.T, other func(*alert.Ledger)) {
	c := newTrio(t, managers...)
	for range 10 * time.Minute / unwatched.poll {
		c.mu.Lock()
		other(&c.ledger)
		c.mu.Unlock()
		c.run(unwatched.poll)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if most := 21 * len(managers); c.writes < 20 || c.writes > most {
		t.Errorf("%d writes in ten minutes, want 20 to %d", c.writes, most)
	}
}

package monitor

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strconv"
	"sync"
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

var managers = []string{"a", "b", "c"}

// trio is the notifiers of three managers, with one ledger and one mail server. a starts as active.
type trio struct {
	notifiers map[string]*notifier
	tracker   alert.Tracker
	epoch     cluster.Epoch
	active    string
	stuck     string // its notifier gets no news
	sendTime  time.Duration

	mu      sync.Mutex
	ledger  alert.Ledger
	writes  int      // how often the ledger has changed
	failing []string // the nodes that cannot reach the mail server
	mails   []string
}

// newTrio starts the notifiers. Only the nodes in withMail have that channel.
func newTrio(t *testing.T, withMail ...string) *trio {
	return newSlowTrio(t, 1, 10*time.Second, withMail...)
}

// newSlowTrio is newTrio with a mail server that takes some time for each recipient.
func newSlowTrio(t *testing.T, recipients int, each time.Duration, withMail ...string) *trio {
	c := &trio{notifiers: map[string]*notifier{}, epoch: 1, active: "a", sendTime: time.Duration(recipients) * each}
	for _, name := range managers {
		host := &node.Host{Log: slog.New(slog.DiscardHandler)}
		host.Record.Node, host.Config.Alerts.Repeat = cluster.Node{Name: name, Kind: cluster.Manager}, time.Hour
		n := newNotifier(host, &registry.Client{})
		host.Record.Node.Kind = cluster.Witness // leaves out the channel "events", which needs Consul
		shared := n.outboxes[1]
		n.outboxes, shared.update = []*outbox{shared}, c.update
		if slices.Contains(withMail, name) {
			n.channels = []channel.Channel{{Name: "mail", Send: c.send, Recipients: recipients}}
		}
		c.notifiers[name] = n
		go n.run(t.Context())
	}
	c.run(10 * time.Second)
	return c
}

func (c *trio) update(_ context.Context, change func(*alert.Ledger)) (alert.Ledger, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := c.ledger.Clone()
	if change(&c.ledger); !sameJSON(before, c.ledger) {
		c.writes++
	}
	return c.ledger.Clone(), nil
}

// send is slow, so that two nodes that try at about the same time both succeed.
func (c *trio) send(ctx context.Context, m alert.Message) error {
	select {
	case <-time.After(c.sendTime):
	case <-ctx.Done():
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if slices.Contains(c.failing, m.Sender) {
		return errors.New("no route to host")
	}
	c.mails = append(c.mails, m.Events[0].Name)
	return nil
}

func (c *trio) fail(nodes ...string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failing = nodes
}

// addBacklog adds mails to the ledger, and returns their names.
func (c *trio) addBacklog(count int) (names []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range count {
		name := strconv.Itoa(i)
		names = append(names, name)
		c.ledger.Outbox = append(c.ledger.Outbox, alert.Incident{
			ID: name, At: time.Now(), Closed: true, Pending: []string{"mail"},
			Notices: []alert.Notice{{Name: name, Text: name}},
		})
	}
	return names
}

func (c *trio) snapshot() health.Snapshot {
	s := health.Snapshot{At: time.Now(), View: cluster.View{
		Info: &cluster.Info{}, Nodes: map[string]cluster.Node{}, Sync: cluster.SyncSet{K: 1},
		Leader: cluster.Leader{Node: c.active, Epoch: c.epoch, Held: true, Ready: true},
	}}
	for _, name := range managers {
		n := health.Node{Node: cluster.Node{Name: name, Kind: cluster.Manager}, Online: true, Report: cluster.Report{
			State: cluster.Standby, Streaming: name != c.active,
			Files:  cluster.FilesReport{At: s.At, Complete: cluster.Yes},
			Vitals: cluster.Vitals{At: s.At, HasConsul: true, Channels: namesOf(c.notifiers[name].channels), ChannelProblem: c.notifiers[name].problem()},
		}}
		s.Nodes, s.View.Nodes[name] = append(s.Nodes, n), n.Node
	}
	return s
}

// run does what the monitors' loops do.
func (c *trio) run(d time.Duration) {
	for range d / unwatched.poll {
		s := c.snapshot()
		c.tracker.Observe(s)
		for name, n := range c.notifiers {
			if s.Self = name; name != c.stuck {
				n.observe(alert.Input{Snapshot: s, Tracker: c.tracker.Clone()})
			}
		}
		time.Sleep(unwatched.poll)
	}
}

func (c *trio) expect(t *testing.T, want ...string) {
	t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !slices.Equal(c.mails, want) {
		t.Errorf("the mails are %q, want %q", c.mails, want)
	}
}

func TestAnotherManagerSendsWhatTheActiveNodeCannot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrio(t, managers...)
		c.fail("a")
		c.epoch++
		c.run(30 * time.Second)
		c.expect(t, alert.Failover)
		c.run(time.Hour)
		c.expect(t, alert.Failover)
	})
}

// The alarm about the channel is raised once, and each message is sent once.
func TestMailServerIsDownForAllNodes(t *testing.T) {
	for name, c := range map[string]struct{ withMail, stillFailing []string }{
		"it returns for all":           {managers, nil},
		"it returns for one standby":   {managers, []string{"a", "b"}},
		"only the active node uses it": {[]string{"a"}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := newTrio(t, c.withMail...)
				nodes.fail(managers...)
				nodes.epoch++
				nodes.run(time.Hour)
				nodes.fail(c.stillFailing...)
				nodes.run(10 * time.Minute)
				nodes.expect(t, alert.Failover, alert.RaiseAlarm, alert.ClearAlarm)
			})
		})
	}
}

// A manager with an older version does not take its turn.
func TestATurnThatIsNotTakenEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrio(t, "a", "b")
		c.stuck = "b"
		c.fail("a")
		c.epoch++
		c.run(20 * time.Second)
		c.fail()
		c.run(10 * time.Minute)
		c.expect(t, alert.Failover, alert.RaiseAlarm, alert.ClearAlarm)
	})
}

// The node that has failed must not send what another one is still sending.
func TestSlowMailKeepsItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newSlowTrio(t, 3, 40*time.Second, managers...)
		c.fail("a")
		want := c.addBacklog(3)
		c.run(c.sendTime + 10*time.Second)
		c.fail()
		c.run(time.Hour)
		c.expect(t, append(want, alert.RaiseAlarm, alert.ClearAlarm)...)
	})
}

// Only the mail that is under way during the hand-over is sent twice.
func TestFormerSenderLeavesTheBacklogToTheNewOne(t *testing.T) {
	for _, before := range []time.Duration{34 * time.Second, turnTimeout + 14*time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := newTrio(t, managers...)
			want := append(c.addBacklog(20), alert.Failover)
			c.run(before)
			c.active, c.epoch = "b", c.epoch+1
			c.run(10 * time.Minute)
			twice := int(before / (10 * time.Second))
			c.expect(t, slices.Insert(want, twice, want[twice])...)
		})
	}
}

func TestABacklogWaitsOnlyOnceForATurnThatIsNotTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTrio(t, "a", "b")
		c.stuck = "b"
		c.fail("a")
		want := c.addBacklog(5)
		c.run(20 * time.Second)
		c.fail()
		c.run(turnTimeout + 44*time.Second)
		c.expect(t, want...)
	})
}

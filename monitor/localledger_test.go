package monitor

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/monitor/channel"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// With two hosts, one hung disk stops Consul and all writes. That host may be the sender.
func TestAlertIsSentWhileTheDiskHangs(t *testing.T) {
	t.Parallel()
	host := &node.Host{Log: slog.New(slog.DiscardHandler), Layout: config.Paths(t.TempDir())}
	host.Record.Node, host.Config.Alerts.Repeat = cluster.Node{Name: "a", Kind: cluster.Witness}, time.Hour
	n := newNotifier(host, &registry.Client{})
	thawed, mails := make(chan struct{}), make(chan alert.Message, 1)
	n.local.write = func(file string, v any) error {
		<-thawed
		return statefile.Write(file, v)
	}
	n.channels = []channel.Channel{{Name: "mail", Send: func(_ context.Context, m alert.Message) error {
		mails <- m
		return nil
	}}}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() { n.run(ctx); close(ended) }()

	var tracker alert.Tracker
	s := health.Snapshot{Self: "a", NoConsul: "no leader"}
	for _, s.At = range []time.Time{time.Now().Add(-time.Minute), time.Now()} {
		tracker.Observe(s)
	}
	n.observe(alert.Input{Snapshot: s, Tracker: &tracker})
	select {
	case m := <-mails:
		if a := m.Events[0].Alarm; a == nil || a.Kind != health.NoConsul {
			t.Errorf("the mail says %q", m.Summary)
		}
	case <-time.After(time.Minute):
		t.Error("no mail was sent")
	}

	stop()
	close(thawed)
	<-ended
	if l := openLocalLedger(host).get(); len(l.Raised) != 1 {
		t.Errorf("after a restart, the ledger is %+v; want the alarm", l)
	}
}

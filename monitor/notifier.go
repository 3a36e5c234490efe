package monitor

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/monitor/channel"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// A channel that fails is tried again after firstRetry, and then less and less often.
const (
	firstRetry = time.Second
	lastRetry  = time.Minute
)

// A node that waits for its turn to send reads the ledger every turnPoll. If one message stays
// unsent for turnTimeout, the node tries anyway, because the other node may never do so.
// A mail gets that time for each recipient, because a slow server takes them one after another.
const (
	turnPoll    = time.Second
	turnTimeout = 90 * time.Second
)

// touchEvery is how often each manager changes the cluster's ledger; see watchWrites.
const touchEvery = 30 * time.Second

// notifier keeps the ledgers up to date, and sends what they hold.
type notifier struct {
	host     *node.Host
	reg      *registry.Client
	channels []channel.Channel // of understudy.yaml
	latest   atomic.Pointer[alert.Input]
	local    *localLedger
	outboxes []*outbox

	mu       sync.Mutex
	problems map[string]string // by outbox and channel

	unwritable atomic.Pointer[string] // set by watchWrites

	archived history.Change // what was stored last; only the shared outbox's loop uses it
}

// outbox is a ledger with the goroutines that work on it.
type outbox struct {
	name    string
	shared  bool // it is in Consul, and all managers work on it
	advance func(*alert.Ledger, alert.Input)
	update  func(context.Context, func(*alert.Ledger)) (alert.Ledger, error)
	after   func(context.Context, alert.Input) error // runs after each advance

	news chan struct{}
}

func (o *outbox) isReachable(in *alert.Input) bool { return in != nil && !(o.shared && in.IsStale()) }

// isMine reports whether this node is the one to advance the ledger.
func (o *outbox) isMine(in *alert.Input) bool {
	return !o.shared || alert.Sender(in.Snapshot) == in.Self
}

// hasTurn reports whether this node is the one to send through a channel.
func (o *outbox) hasTurn(l alert.Ledger, in *alert.Input, channel string) bool {
	return !o.shared || l.HasTurn(in.Snapshot, channel)
}

func newNotifier(host *node.Host, reg *registry.Client) *notifier {
	n := &notifier{host: host, reg: reg, channels: channel.All(host.Config.Alerts, host.Log), problems: map[string]string{}}
	n.local = openLocalLedger(host)
	n.outboxes = []*outbox{{
		name: "local", advance: (*alert.Ledger).AdvanceLocal,
		update: n.local.update, after: func(context.Context, alert.Input) error { return nil },
		news: make(chan struct{}, 1),
	}}
	if host.Record.Node.Kind == cluster.Manager {
		n.outboxes = append(n.outboxes, &outbox{
			name: "shared", shared: true, advance: (*alert.Ledger).Advance, update: reg.Monitor.UpdateLedger, after: n.archive,
			news: make(chan struct{}, 1),
		})
	}
	return n
}

// all returns the configured channels and, on a manager, the one that records events.
func (n *notifier) all() []channel.Channel {
	if n.host.Record.Node.Kind != cluster.Manager {
		return n.channels
	}
	return append(slices.Clone(n.channels), channel.Channel{Name: "events", Send: n.record})
}

func namesOf(channels []channel.Channel) (names []string) {
	for _, c := range channels {
		names = append(names, c.Name)
	}
	return names
}

// observe passes the latest state to the outboxes. It does not block.
func (n *notifier) observe(in alert.Input) {
	in.Channels, in.Repeat = namesOf(n.all()), n.host.Config.Alerts.Repeat
	n.latest.Store(&in)
	for _, o := range n.outboxes {
		wait.Wake(o.news)
	}
}

func (n *notifier) run(ctx context.Context) {
	var all, storing sync.WaitGroup
	storing.Go(n.local.store)
	defer storing.Wait()
	defer close(n.local.changed)
	for _, o := range n.outboxes {
		due := map[string]chan struct{}{}
		for _, c := range n.all() {
			wake := make(chan struct{}, 1)
			due[c.Name] = wake
			all.Go(func() { n.deliver(ctx, o, c, wake) })
		}
		all.Go(func() { n.updateLedger(ctx, o, due) })
		if o.shared {
			all.Go(func() { n.watchWrites(ctx, o) })
		}
	}
	all.Wait()
}

// updateLedger advances or reads a ledger with each observation, until ctx ends. It wakes the
// channels that have work.
func (n *notifier) updateLedger(ctx context.Context, o *outbox, due map[string]chan struct{}) {
	for pause := time.Hour; wait.SleepOrWake(ctx, pause, o.news) == nil; {
		pause = time.Hour
		in := n.latest.Load()
		if !o.isReachable(in) {
			continue
		}
		var l alert.Ledger
		if o.isMine(in) {
			l = n.advance(ctx, o, *in)
			if closes, open := l.Closes(); open {
				pause = time.Until(closes)
			}
		} else if len(n.channels) > 0 {
			l, _ = o.update(ctx, func(*alert.Ledger) {}) // the next observation reads it again
		}
		for name, wake := range due {
			if _, ok := l.Next(name); ok && o.hasTurn(l, in, name) {
				wait.Wake(wake)
			}
		}
	}
}

func (n *notifier) advance(ctx context.Context, o *outbox, in alert.Input) alert.Ledger {
	in.At = time.Now()
	l, err := o.update(ctx, func(l *alert.Ledger) { o.advance(l, in) })
	if err == nil {
		err = o.after(ctx, in)
	}
	if err != nil && ctx.Err() == nil {
		n.host.Log.Warn("alerts not stored", "ledger", o.name, "error", err)
	}
	return l
}

// watchWrites changes the cluster's ledger regularly, until ctx ends. If disks hang, Consul can
// answer reads and store nothing. After two failures in a row, this node counts as having no Consul
// until a write succeeds. Once all managers do, the nodes' own ledgers raise the alarm.
func (n *notifier) watchWrites(ctx context.Context, o *outbox) {
	touch := func() error {
		_, err := o.update(ctx, func(l *alert.Ledger) { l.Touched = time.Now() })
		return err
	}
	for wait.Sleep(ctx, touchEvery) == nil {
		if !o.isReachable(n.latest.Load()) || touch() == nil {
			continue
		}
		for err := touch(); err != nil && ctx.Err() == nil; err = touch() {
			n.unwritable.Store(new("it stores no change, so a disk may hang or be full: " + err.Error()))
			_ = wait.Sleep(ctx, turnPoll)
		}
		n.unwritable.Store(nil)
	}
}

// whyUnwritable returns why this node cannot change the cluster's ledger, or "".
func (n *notifier) whyUnwritable() string { return *cmp.Or(n.unwritable.Load(), new("")) }

// deliver sends a channel's incidents in order.
func (n *notifier) deliver(ctx context.Context, o *outbox, c channel.Channel, wake chan struct{}) {
	for wait.SleepOrWake(ctx, time.Hour, wake) == nil {
		for pause := firstRetry; ; pause = min(2*pause, lastRetry) {
			err := n.sendAll(ctx, o, c)
			n.setProblem(o.name+" "+c.Name, c, err)
			if err == nil || ctx.Err() != nil {
				break
			}
			n.host.Log.Warn("alert not sent; retrying", "channel", c.Name, "error", err)
			_ = wait.Sleep(ctx, pause)
		}
	}
}

// sendAll returns nil when nothing is left to send. It waits while another node has the turn, so
// this node's problem with the channel lasts as long as a message is stuck.
func (n *notifier) sendAll(ctx context.Context, o *outbox, c channel.Channel) error {
	sentOutOfTurn := false // then the rest of the backlog does not wait again
	timeout := turnTimeout * time.Duration(max(1, c.Recipients))
	for sent, next, waitingSince := "", "", time.Now(); ctx.Err() == nil; {
		if sent == "" && !o.isReachable(n.latest.Load()) {
			_ = wait.Sleep(ctx, turnPoll)
			waitingSince = time.Now()
			continue
		}
		var l alert.Ledger
		// Do not send a mail again only because Consul is electing a leader.
		if err := registry.Retry(ctx, func() (err error) {
			l, err = o.update(ctx, func(l *alert.Ledger) { l.Sent(sent, c.Name) })
			return err
		}); err != nil {
			return err
		}
		incident, ok := l.Next(c.Name)
		if !ok {
			return nil
		}
		if incident.ID != next && !sentOutOfTurn {
			next, waitingSince = incident.ID, time.Now()
		}
		in := n.latest.Load()
		if !o.isReachable(in) || !o.hasTurn(l, in, c.Name) && time.Since(waitingSince) < timeout {
			sent, sentOutOfTurn = "", false
			_ = wait.Sleep(ctx, turnPoll)
			continue
		}
		if err := n.send(ctx, o, c, l.Message(incident, in.Snapshot, in.Changes)); err != nil {
			return err
		}
		sent, sentOutOfTurn = incident.ID, !o.hasTurn(l, in, c.Name)
	}
	return ctx.Err()
}

// send sends one message. If a configured channel fails, it passes the turn on.
func (n *notifier) send(ctx context.Context, o *outbox, c channel.Channel, m alert.Message) error {
	if m.IsEmpty() {
		return nil
	}
	err := c.Send(ctx, m)
	if err != nil && o.shared && slices.Contains(namesOf(n.channels), c.Name) {
		_, _ = o.update(ctx, func(l *alert.Ledger) { l.NotSent(m.Sender, c.Name) }) // or else this node tries again
	}
	return err
}

// setProblem notes the result of a configured channel. If events cannot be recorded, Consul is
// down, and that has an alarm of its own.
func (n *notifier) setProblem(key string, c channel.Channel, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if delete(n.problems, key); err != nil && slices.Contains(namesOf(n.channels), c.Name) {
		n.problems[key] = fmt.Sprintf("%s: %v", c.Name, err)
	}
}

// problem returns why one of the channels fails, or "".
func (n *notifier) problem() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append(slices.Sorted(maps.Values(n.problems)), "")[0]
}

// record writes the alarms of a message to the cluster's history, and to the log.
func (n *notifier) record(ctx context.Context, m alert.Message) error {
	for _, notice := range m.Events {
		if notice.Alarm == nil {
			continue // a change of the active node has its own events
		}
		data, err := json.Marshal(notice.Alarm)
		if err != nil {
			return err
		}
		e := cluster.Event{ID: notice.ID, At: notice.At, Node: m.Sender, Epoch: notice.Epoch, Kind: cluster.EventAlarm,
			Message: fmt.Sprintf("%s: %s", notice.Severity, notice.Text), Data: data}
		if notice.Name == alert.ClearAlarm {
			e.Kind, e.Message = cluster.EventCleared, notice.Text
		}
		if _, err := n.reg.Events.Append(ctx, e); err != nil {
			return err
		}
		n.host.Log.Info(e.Message, "event", e.Kind, "epoch", e.Epoch)
	}
	return nil
}

// archive stores the changes of the active node that the archive lacks, or has in an older state.
// It waits until the last one has settled.
func (n *notifier) archive(ctx context.Context, in alert.Input) error {
	const settled = 5 * time.Second
	if len(in.Changes) == 0 {
		return nil
	}
	last := in.Changes[len(in.Changes)-1]
	if in.At.Sub(last.Began()).Abs() < settled || reflect.DeepEqual(last, n.archived) {
		return nil
	}
	stored, err := n.reg.Monitor.Changes(ctx)
	if err != nil {
		return err
	}
	for _, c := range history.Merge(stored, in.Changes) {
		if c.Winner == "" || slices.ContainsFunc(stored, func(old history.Change) bool { return old.Epoch == c.Epoch && sameJSON(old, c) }) {
			continue
		}
		if err := n.reg.Monitor.Archive(ctx, c, stored); err != nil {
			return err
		}
	}
	n.archived = last
	return nil
}

func sameJSON(a, b any) bool {
	x, _ := json.Marshal(a)
	y, _ := json.Marshal(b)
	return slices.Equal(x, y)
}

// test sends a test message through each configured channel.
func (n *notifier) test(ctx context.Context) []api.ChannelTest {
	s := health.Snapshot{Self: n.host.Record.Node.Name}
	// The monitor may just have been restarted for a new channel.
	soon, cancel := context.WithTimeout(ctx, 2*askTimeout)
	defer cancel()
	if wait.Until(soon, 50*time.Millisecond, func() (bool, error) { return n.latest.Load() != nil, nil }) == nil {
		s = n.latest.Load().Snapshot
	}
	now := time.Now()
	notice := alert.Notice{ID: registry.EventID(now), Name: alert.Test, At: now, Severity: health.Info,
		Text: "this is a test of the alerts from " + s.Self, Epoch: s.View.Elected.Epoch, Active: s.Active(), Standby: append(s.Standbys(), "")[0]}
	m := new(alert.Ledger).Message(alert.Incident{ID: notice.ID, At: now, Notices: []alert.Notice{notice}}, s, nil)
	results := make([]api.ChannelTest, len(n.channels))
	var all sync.WaitGroup
	for i, c := range n.channels {
		all.Go(func() {
			results[i].Channel = c.Name
			if err := c.Send(ctx, m); err != nil {
				results[i].Error = err.Error()
			}
		})
	}
	all.Wait()
	return results
}

// localLedger is a node's own ledger. It lives in memory and is copied to disk in the background,
// so that a full or hung disk stops no alert.
type localLedger struct {
	host    *node.Host
	write   func(file string, v any) error
	changed chan struct{}

	mu     sync.Mutex
	ledger alert.Ledger // replaced, never changed in place
}

func openLocalLedger(host *node.Host) *localLedger {
	l, err := statefile.Read[alert.Ledger](host.Layout.Alerts())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		host.Log.Warn("earlier alerts are forgotten", "error", err)
	}
	return &localLedger{host: host, write: statefile.Write, changed: make(chan struct{}, 1), ledger: l}
}

func (f *localLedger) get() alert.Ledger {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ledger
}

func (f *localLedger) update(_ context.Context, change func(*alert.Ledger)) (alert.Ledger, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := f.ledger.Clone()
	if change(&next); !sameJSON(next, f.ledger) {
		wait.Wake(f.changed)
	}
	f.ledger = next
	return next, nil
}

// store copies the changes to disk. It returns when changed is closed, and the last one is stored.
func (f *localLedger) store() {
	for range f.changed {
		if err := f.write(f.host.Layout.Alerts(), f.get()); err != nil {
			f.host.Log.Warn("alerts not stored", "error", err)
		}
	}
}

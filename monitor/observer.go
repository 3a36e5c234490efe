package monitor

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/monitor/survey"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// askTimeout is shorter than alert.Gather, so that a failover's incident shows who is offline.
const askTimeout = 1500 * time.Millisecond

// observer keeps the latest that is known about the cluster. Each source has a goroutine of its
// own, so that one that hangs does not delay the others.
type observer struct {
	host    *node.Host
	reg     *registry.Client
	peers   *api.Client
	changed chan struct{} // signaled when a source has news that cannot wait
	asking  sync.WaitGroup
	rest    func(context.Context) // pauses after news, so that the next request fetches several

	mu       sync.Mutex
	view     cluster.View
	noConsul string
	checks   map[string]map[string]registry.CheckState
	nodes    map[string]health.Node
	busy     map[string]bool // the sources that are being asked
	events   []cluster.Event
	changes  []history.Change // archived and recent
}

func newObserver(host *node.Host, reg *registry.Client, peers *api.Client, rest func(context.Context)) *observer {
	o := &observer{host: host, reg: reg, peers: peers, rest: rest, changed: make(chan struct{}, 1),
		noConsul: "not read yet", nodes: map[string]health.Node{}, busy: map[string]bool{}}
	o.view, _ = statefile.Read[cluster.View](host.Layout.LastView()) // empty if there is none
	return o
}

// update changes what is known, and wakes the monitor.
func (o *observer) update(change func()) {
	o.mu.Lock()
	defer o.mu.Unlock()
	change()
	wait.Wake(o.changed)
}

func (o *observer) watchView(ctx context.Context) {
	_ = o.reg.Store.Watch(ctx, func(v cluster.View) { // fails only when ctx ends
		if node.CheckSameCluster(o.host.Record, v) == nil {
			o.update(func() { o.view = v })
		}
		o.rest(ctx)
	}, nil)
}

func (o *observer) watchEvents(ctx context.Context) {
	var archived []history.Change
	_ = wait.Retry(ctx, time.Second, func() (err error) { // fails only when ctx ends
		archived, err = o.reg.Monitor.Changes(ctx)
		return err
	})
	o.update(func() { o.changes = archived })
	_ = o.reg.Events.Watch(ctx, time.Time{}, func(news []cluster.Event) {
		o.update(func() {
			all := slices.Concat(o.events, news)
			slices.SortFunc(all, func(a, b cluster.Event) int { return strings.Compare(a.ID, b.ID) })
			o.events = all[max(0, len(all)-registry.MaxEvents):]
			recent, _ := history.Changes(o.events) // skips malformed events
			kept := slices.DeleteFunc(slices.Clone(o.changes), func(c history.Change) bool {
				return c.Winner == "" || time.Since(c.Began()) > registry.KeepChanges
			})
			o.changes = history.Merge(kept, recent)
		})
		o.rest(ctx)
	})
}

// poll asks Consul and all members in the background.
func (o *observer) poll(ctx context.Context) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.ask(ctx, "", func(ctx context.Context) func() {
		checks, err := o.reg.Checks.Health(ctx)
		return func() {
			if o.checks, o.noConsul = checks, ""; err != nil {
				o.noConsul = err.Error()
			}
		}
	})
	for name, n := range o.view.Nodes {
		o.ask(ctx, name, func(ctx context.Context) func() {
			result := survey.Ask(ctx, o.peers, n)
			return func() { o.nodes[name] = result }
		})
	}
}

// ask asks one source, unless it has not answered the last request yet. request returns a function
// that stores the result. The caller holds mu.
func (o *observer) ask(ctx context.Context, source string, request func(context.Context) (store func())) {
	if o.busy[source] {
		return
	}
	o.busy[source] = true
	o.asking.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, askTimeout)
		defer cancel()
		store := request(ctx)
		o.update(func() {
			store()
			delete(o.busy, source)
		})
	})
}

// snapshot returns what is known. ok is false until every member has been asked once.
func (o *observer) snapshot() (s health.Snapshot, changes []history.Change, ok bool) {
	s = health.Snapshot{At: time.Now(), Self: o.host.Record.Node.Name}
	if v := o.host.Verdict(); v.Verdict.IsCutOff() {
		s.CutOff = v.Reason
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	s.View, s.NoConsul = o.view, o.noConsul
	for _, name := range slices.Sorted(maps.Keys(o.view.Nodes)) {
		n, asked := o.nodes[name]
		if !asked {
			return s, nil, false
		}
		n.Node, n.Failing = o.view.Nodes[name], survey.Failing(o.checks[name])
		s.Nodes = append(s.Nodes, n)
	}
	return s, o.changes, s.View.Info != nil
}

// recent returns the view and the retained events.
func (o *observer) recent() (cluster.View, []cluster.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.view, o.events
}

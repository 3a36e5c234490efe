package checkrunner

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

// Options configures Run. All fields are required unless noted otherwise.
type Options struct {
	Node   string
	Kind   cluster.Kind // a runner has no database checks
	Always []string     // units that run on every node
	Leader []string     // units that run on the active node once it is ready

	Checks      []config.Check // of the application
	Application Application    // optional if there are no Checks

	Poster   Poster
	Views    Views
	Database Database // not needed by a runner
	Units    Units
	Files    func() (cluster.FilesReport, error) // reads files.json

	// ProbeStorage makes a durable write to the database's disk, and returns the bytes that are free
	// for PostgreSQL. It may hang; calls never overlap. A runner does not need it.
	ProbeStorage func() (free int64, err error)
	// PublishStorage publishes the result for the other daemons. A runner does not need it.
	PublishStorage func(cluster.StorageReport) error

	Logger *slog.Logger
}

// situation is the cluster state that measurements are compared with.
type situation struct {
	view    cluster.View
	known   bool      // a view has been seen since the start
	changed time.Time // when the elected node or the leader key last changed

	maintenanceChanged time.Time
}

// checkRunner is the running daemon.
type checkRunner struct {
	Options
	situation  atomic.Pointer[situation]
	checks     map[cluster.Check]*check
	reregister chan struct{} // requests a new registration
	revived    chan struct{} // the database answers again
	outages    outageLog

	appChecks  []*appCheck
	appChanged chan struct{} // requests a new report on the application
	programs   atomic.Pointer[map[string]string]
	checkTimes sync.Map // see cluster.ServicesReport
}

// Run measures and posts until ctx ends, and then returns nil. The checks stay registered, so a
// restart within their TTL goes unnoticed. Run returns an error only for incomplete options.
func Run(ctx context.Context, o Options) error {
	if err := o.validate(); err != nil {
		return err
	}
	r := newCheckRunner(o)
	var all sync.WaitGroup
	defer all.Wait()
	all.Go(func() { r.watchViews(ctx) })
	if o.Application != nil {
		all.Go(func() { r.publishApp(ctx) })
	}
	if o.Application != nil && o.Kind == cluster.Manager {
		all.Go(func() { r.watchPrograms(ctx) })
	}
	for _, c := range r.appChecks {
		all.Go(func() { r.appLoop(ctx, c) })
	}

	// The posts begin even if the registration fails. An agent with a full disk refuses it, but
	// applies posts to the checks that it has.
	tried := make(chan struct{})
	all.Go(func() { r.register(ctx, tried) })
	select {
	case <-tried:
	case <-ctx.Done():
		return nil
	}
	for _, c := range r.checks {
		all.Go(func() { r.loop(ctx, c) })
	}
	if o.Kind == cluster.Manager {
		all.Go(func() { r.watchConnection(ctx) })
	}
	all.Go(func() { r.watchSync(ctx) })
	if events, ok := o.Units.(UnitEvents); ok {
		all.Go(func() { r.watchUnits(ctx, events) })
	}
	<-ctx.Done()
	return nil
}

func (o Options) validate() error {
	manager := o.Kind == cluster.Manager
	if !manager && o.Kind != cluster.Runner {
		return errors.New("check-runner: the kind of the node is neither manager nor runner")
	}
	for field, missing := range map[string]bool{
		"Node":           o.Node == "",
		"Poster":         o.Poster == nil,
		"Views":          o.Views == nil,
		"Units":          o.Units == nil,
		"Files":          o.Files == nil,
		"Logger":         o.Logger == nil,
		"Application":    o.Application == nil && len(o.Checks) > 0,
		"Database":       o.Database == nil && manager,
		"ProbeStorage":   o.ProbeStorage == nil && manager,
		"PublishStorage": o.PublishStorage == nil && manager,
	} {
		if missing {
			return fmt.Errorf("check-runner: Options.%s is not set", field)
		}
	}
	return nil
}

func newCheckRunner(o Options) *checkRunner {
	r := &checkRunner{
		Options:    o,
		checks:     map[cluster.Check]*check{},
		reregister: make(chan struct{}, 1),
		revived:    make(chan struct{}, 1),
		outages:    outageLog{log: o.Logger},
		appChanged: make(chan struct{}, 1),
	}
	for _, c := range o.Checks {
		r.appChecks = append(r.appChecks, newAppCheck(c))
	}
	r.situation.Store(&situation{})
	for name, measure := range r.measurements() {
		if !name.RunsOn(o.Kind) {
			continue
		}
		r.checks[name] = &check{
			name:    name,
			measure: measure,
			kick:    make(chan struct{}, 1),
			posting: make(chan struct{}, 1),
			log:     o.Logger.With("check", string(name)),
		}
	}
	return r
}

// nodeOptions returns this node's options from Consul, or the defaults before the first view.
func (r *checkRunner) nodeOptions() cluster.Options { return r.situation.Load().view.Options(r.Node) }

// ttl returns a check's TTL, with check_ttl_multiplier applied.
func (r *checkRunner) ttl(name cluster.Check) time.Duration {
	return r.nodeOptions().Stretch(name.TTL())
}

// kick makes the named checks measure now.
func (r *checkRunner) kick(names ...cluster.Check) {
	for _, name := range names {
		if c, ok := r.checks[name]; ok {
			wait.Wake(c.kick)
		}
	}
}

// watchViews keeps the situation up to date.
func (r *checkRunner) watchViews(ctx context.Context) {
	for ctx.Err() == nil {
		err := r.Views.Watch(ctx, func(v cluster.View) {
			r.outages.report(ctx, "watch", nil)
			r.onView(v)
		})
		r.outages.report(ctx, "watch", err)
		_ = wait.Sleep(ctx, retryEvery)
	}
}

// onView stores a view and wakes the checks that it affects.
func (r *checkRunner) onView(v cluster.View) {
	before := r.situation.Load()
	after := &situation{view: v, known: true, changed: before.changed, maintenanceChanged: before.maintenanceChanged}
	activeChanged := before.known && (before.view.Elected.Epoch != v.Elected.Epoch ||
		before.view.Elected.Node != v.Elected.Node || !sameLeader(before.view.Leader, v.Leader))
	if activeChanged || !before.known {
		after.changed = time.Now()
	}
	maintenanceChanged := !before.view.Maintenance().Equal(v.Maintenance())
	if maintenanceChanged {
		after.maintenanceChanged = time.Now()
	}
	r.situation.Store(after)
	if activeChanged || !before.known {
		r.kick(cluster.CheckRole, cluster.CheckServices)
		r.kickAppChecks("")
	}
	if maintenanceChanged {
		r.kick(cluster.CheckServices)
	}
	was, is := before.view.Options(r.Node), v.Options(r.Node)
	if was.Get("check_ttl_multiplier") != is.Get("check_ttl_multiplier") {
		wait.Wake(r.reregister)
		r.kick(slices.Collect(maps.Keys(r.checks))...)
	}
}

func sameLeader(a, b cluster.Leader) bool {
	return a.Node == b.Node && a.Epoch == b.Epoch && a.Held == b.Held && a.Ready == b.Ready
}

// register registers the checks, and closes tried after the first attempt. It registers them again
// when a TTL changes, when the servers are out of sync, and after a failed post, because the agent
// may have lost them.
func (r *checkRunner) register(ctx context.Context, tried chan struct{}) {
	for ctx.Err() == nil {
		select {
		case <-r.reregister: // this attempt serves the requests so far
		default:
		}
		ttls := map[cluster.Check]time.Duration{}
		for name := range r.checks {
			ttls[name] = r.ttl(name)
		}
		call, cancel := context.WithTimeout(ctx, callTimeout)
		err := r.Poster.Register(call, ttls)
		cancel()
		r.outages.report(ctx, "register", err)
		if tried != nil {
			close(tried)
			tried = nil
		}
		if err != nil {
			_ = wait.Sleep(ctx, retryEvery)
			continue
		}
		select {
		case <-ctx.Done():
		case <-r.reregister:
		}
	}
}

// watchSync registers the checks again if Consul's servers are out of sync with the agent twice in
// a row. A single difference may only be an update in transit.
func (r *checkRunner) watchSync(ctx context.Context) {
	outOfSync := false
	for ctx.Err() == nil {
		every := syncCheckEvery
		if outOfSync {
			every = syncCheckSoon
		}
		_ = wait.Sleep(ctx, every)
		call, cancel := context.WithTimeout(ctx, callTimeout)
		inSync, err := r.Poster.ChecksInSync(call)
		cancel()
		wasOutOfSync := outOfSync
		outOfSync = err == nil && !inSync
		if wasOutOfSync && outOfSync {
			r.Logger.Info("Consul's servers have an outdated check status; registering the checks again")
			wait.Wake(r.reregister)
			outOfSync = false // give the registration time to work
		}
	}
}

// watchConnection keeps an idle connection to the database. When that connection is lost, the
// database checks run at once.
func (r *checkRunner) watchConnection(ctx context.Context) {
	delay := retrySoon
	for ctx.Err() == nil {
		start := time.Now()
		err := r.Database.WaitForDisconnect(ctx)
		if ctx.Err() != nil {
			return
		}
		r.kick(cluster.CheckPort, cluster.CheckAnswer, cluster.CheckRole)
		held := time.Since(start)
		if held >= stableAfter {
			delay = retrySoon
			r.Logger.Info("lost the connection to the database", "held", held.Round(time.Millisecond), "error", err)
		} else {
			r.Logger.Debug("no connection to the database", "error", err, "retry_in", delay)
		}
		_ = wait.SleepOrWake(ctx, delay, r.revived)
		delay = min(2*delay, r.ttl(cluster.CheckAnswer)/3)
	}
}

// watchUnits runs the services check and a unit's own checks whenever that unit changes.
func (r *checkRunner) watchUnits(ctx context.Context, events UnitEvents) {
	for ctx.Err() == nil {
		err := events.Events(ctx, func(unit string) {
			r.kick(cluster.CheckServices)
			r.kickAppChecks(unit)
		})
		if err != nil && ctx.Err() == nil {
			r.Logger.Debug("no events from the unit manager", "error", err)
		}
		_ = wait.Sleep(ctx, retryEvery)
	}
}

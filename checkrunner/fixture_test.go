package checkrunner

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

type post struct {
	at     time.Duration // since the start
	ok     bool
	output string
}

// agent is a fake Consul agent.
type agent struct {
	mu         sync.Mutex
	start      time.Time
	down       error
	diskFull   bool          // it applies posts but no registration, and answers both with an error
	stalled    chan struct{} // posts wait until it is closed
	queued     int           // posts that came during a stall; Consul keeps them, even if the client has left
	registered []map[cluster.Check]time.Duration
	posts      map[cluster.Check][]post
	outOfSync  bool // until registered again
}

func (a *agent) Register(_ context.Context, ttls map[cluster.Check]time.Duration) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.diskFull {
		return syscall.ENOSPC
	}
	if a.down == nil {
		a.registered, a.outOfSync = append(a.registered, maps.Clone(ttls)), false
	}
	return a.down
}

func (a *agent) ChecksInSync(context.Context) (bool, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return !a.outOfSync, a.down
}

func (a *agent) Post(ctx context.Context, c cluster.Check, ok bool, output string) error {
	a.mu.Lock()
	if stalled := a.stalled; stalled != nil {
		a.queued++
		a.mu.Unlock()
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-stalled:
		}
		a.mu.Lock()
	}
	defer a.mu.Unlock()
	if a.down == nil {
		a.posts[c] = append(a.posts[c], post{time.Since(a.start), ok, output})
	}
	if a.diskFull {
		return syscall.ENOSPC
	}
	return a.down
}

// stallFor lets posts wait for some time, and returns how many came meanwhile.
func (a *agent) stallFor(d time.Duration) (queued int) {
	a.mu.Lock()
	a.stalled = make(chan struct{})
	a.mu.Unlock()
	advance(d)
	a.mu.Lock()
	defer a.mu.Unlock()
	close(a.stalled)
	a.stalled = nil
	return a.queued
}

func (a *agent) since(c cluster.Check, from time.Duration) (out []post) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, p := range a.posts[c] {
		if p.at >= from {
			out = append(out, p)
		}
	}
	return out
}

// views delivers the views that a test sends.
type views chan cluster.View

func (v views) Watch(ctx context.Context, changed func(cluster.View)) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case view := <-v:
			changed(view)
		}
	}
}

// database is a fake PostgreSQL server.
type database struct {
	mu     sync.Mutex
	refuse error
	hang   bool
	role   Role
	lost   chan struct{} // closed: the held connection is gone
}

func (d *database) probe(ctx context.Context) error {
	d.mu.Lock()
	refuse, hang := d.refuse, d.hang
	d.mu.Unlock()
	if hang {
		<-ctx.Done()
		return ctx.Err()
	}
	return refuse
}

func (d *database) Ping(context.Context) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.refuse
}

func (d *database) Query(ctx context.Context) error { return d.probe(ctx) }

func (d *database) Role(ctx context.Context) (Role, error) {
	err := d.probe(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.role, err
}

func (d *database) WaitForDisconnect(ctx context.Context) error {
	d.mu.Lock()
	refuse, lost := d.refuse, d.lost
	d.mu.Unlock()
	if refuse != nil {
		return refuse
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-lost:
		return errors.New("unexpected EOF")
	}
}

func (d *database) die() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refuse = errors.New("connection refused")
	close(d.lost)
}

func (d *database) restart() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refuse, d.lost = nil, make(chan struct{})
}

// units is a fake unit manager with events.
type units struct {
	mu       sync.Mutex
	state    map[string]cluster.Tri
	detail   string
	details  map[cluster.Tri]string // by state; they override detail
	restarts int
	hang     bool
	changes  chan string
}

func (u *units) State(ctx context.Context, unit string) (UnitState, error) {
	u.mu.Lock()
	state, hang := UnitState{u.state[unit], cmp.Or(u.details[u.state[unit]], u.detail, "seen"), u.restarts}, u.hang
	u.mu.Unlock()
	if hang {
		<-ctx.Done()
		return UnitState{}, ctx.Err()
	}
	return state, nil
}

func (u *units) Events(ctx context.Context, changed func(string)) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case unit := <-u.changes:
			changed(unit)
		}
	}
}

// crash restarts a unit so quickly that nobody sees it down.
func (u *units) crash(unit string) {
	u.mu.Lock()
	u.restarts++
	u.mu.Unlock()
	u.changes <- unit
}

func (u *units) set(unit string, s cluster.Tri) {
	u.mu.Lock()
	u.state[unit] = s
	u.mu.Unlock()
}

var (
	_ Poster     = (*agent)(nil)
	_ Views      = views(nil)
	_ Database   = (*database)(nil)
	_ Units      = (*units)(nil)
	_ UnitEvents = (*units)(nil)
)

// fixture is a healthy standby, node2 of three, with its check-runner running.
type fixture struct {
	Options
	agent    *agent
	views    views
	database *database
	disk     *disk
	units    *units
}

func healthyStandby() *fixture {
	s, role := followingTrio()
	b := &fixture{
		agent:    &agent{start: time.Now(), posts: map[cluster.Check][]post{}},
		views:    make(views, 1),
		database: &database{role: role, lost: make(chan struct{})},
		disk:     &disk{free: 10 << 30},
		units: &units{state: map[string]cluster.Tri{"web.service": cluster.Yes, "worker.service": cluster.Yes},
			changes: make(chan string)},
	}
	b.views <- s.view
	b.Options = Options{
		Node: "node2", Kind: cluster.Manager,
		Always: []string{"web.service"}, Leader: []string{"worker.service"},
		Poster: b.agent, Views: b.views, Database: b.database, Units: b.units,
		Files: func() (cluster.FilesReport, error) {
			return cluster.FilesReport{Complete: cluster.Yes, At: time.Now()}, nil
		},
		ProbeStorage: b.disk.probe, PublishStorage: b.disk.report,
		Logger: slog.New(slog.DiscardHandler),
	}
	return b
}

// withCheckRunner runs f in a synctest bubble, with check-runner running.
func withCheckRunner(t *testing.T, prepare func(*fixture), f func(*fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		b := healthyStandby()
		prepare(b)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- Run(ctx, b.Options) }()
		f(b)
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("run: %v", err)
		}
	})
}

func asIs(*fixture) {}

// advance advances the fake clock by d, and waits until all goroutines are idle.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func withOptions(v cluster.View, o cluster.Options) cluster.View {
	v.Info = &cluster.Info{Options: o}
	return v
}

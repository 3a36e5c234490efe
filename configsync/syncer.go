package configsync

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

const (
	roundEvery   = time.Second
	fetchTimeout = 5 * time.Second
	loadTimeout  = 2 * time.Minute  // for a reload or a restart
	loadAgain    = 30 * time.Second // after one has failed
)

// Stepper is a Store, or a Client of one.
type Stepper interface {
	Step(ctx context.Context, r Round) (Result, error)
}

// Units makes running units load their files again. A unit that does not run stays stopped.
type Units interface {
	TryReload(ctx context.Context, unit string) error
	TryRestart(ctx context.Context, unit string) error
}

// Role is this node's place in the cluster.
type Role struct {
	Active      bool // of the majority, or of a minority that accepts writes
	Epoch       cluster.Epoch
	Maintenance *cluster.Maintenance
	// Sources are the nodes to ask for newer revisions. The active node asks all other managers, since
	// it may have been away. Every other node asks the active node.
	Sources []cluster.Node
}

// Syncer moves revisions between this node's Store and the other nodes.
type Syncer struct {
	Node  string
	Paths []config.EtcPath
	Store Stepper
	Units Units
	Role  func() Role
	// Fetch returns a node's newer snapshots. It must fail unless that node proves to be a manager.
	Fetch func(ctx context.Context, from cluster.Node, have Revisions) ([]cluster.ConfigSnapshot, error)
	Event func(message string)
	// HasFailed reports whether a unit has failed, and nothing else watches it. It may be nil.
	HasFailed func(ctx context.Context, unit string) bool

	failed map[string]failure // by unit

	mu     sync.Mutex
	status []cluster.ConfigStatus
}

// failure is a reload or a restart that has failed.
type failure struct {
	at      time.Time
	problem string
}

// Run does rounds until ctx ends.
func (s *Syncer) Run(ctx context.Context) error {
	for len(s.Paths) > 0 && ctx.Err() == nil {
		_ = s.Round(ctx) // a node that cannot fetch shows as behind
		_ = wait.Sleep(ctx, roundEvery)
	}
	return nil
}

// Status returns the state of each path after the last round.
func (s *Syncer) Status() []cluster.ConfigStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status
}

// Round fetches newer revisions, lets the Store act, and reloads units. It returns the errors of
// the fetch; all other problems are in Status.
func (s *Syncer) Round(ctx context.Context) error {
	asked := s.Role()
	offers, err := s.fetch(ctx, asked.Sources)
	now := s.Role() // the fetch may have taken a while
	r := Round{Active: now.Active && asked.Active, Epoch: now.Epoch, Offers: offers,
		Maintenance: now.Maintenance, First: s.Status() == nil}
	r.Following = !now.Active && !asked.Active && len(asked.Sources) > 0 && err == nil
	if s.step(ctx, r) {
		r.Offers, r.First, r.Loaded = nil, false, s.load(ctx, now.Maintenance)
		if len(r.Loaded) > 0 {
			r.Following = false // that may have taken a while too
			r.Active = r.Active && s.Role().Active
			s.step(ctx, r)
		}
	}
	return err
}

func (s *Syncer) fetch(ctx context.Context, sources []cluster.Node) ([]cluster.ConfigSnapshot, error) {
	have := Revisions{}
	for _, p := range s.Paths {
		have[p.Path] = statusOf(s.Status(), p.Path).Revision
	}
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	offers, errs := make([][]cluster.ConfigSnapshot, len(sources)), make([]error, len(sources))
	var all sync.WaitGroup
	for i, n := range sources {
		all.Go(func() { offers[i], errs[i] = s.Fetch(ctx, n, have) })
	}
	all.Wait()
	return slices.Concat(offers...), errors.Join(errs...)
}

func statusOf(list []cluster.ConfigStatus, path string) cluster.ConfigStatus {
	if i := slices.IndexFunc(list, func(s cluster.ConfigStatus) bool { return s.Path == path }); i >= 0 {
		return list[i]
	}
	return cluster.ConfigStatus{Path: path, Problem: "config-helper does not know this path; restart understudy-config-helper"}
}

// step lets the Store act, and publishes the result. It reports whether the Store has answered.
func (s *Syncer) step(ctx context.Context, r Round) bool {
	result, err := s.Store.Step(ctx, r)
	if ctx.Err() != nil {
		return false
	}
	if len(result.Events) > 0 {
		clear(s.failed) // new files deserve a new attempt at once
	}
	for _, message := range result.Events {
		s.Event(message)
	}
	before := s.Status()
	var status []cluster.ConfigStatus
	for _, p := range s.Paths {
		was, is := statusOf(before, p.Path), statusOf(result.Paths, p.Path)
		if err != nil {
			is = was
			is.Problem = err.Error()
		}
		is.Units = p.Units()
		for _, unit := range is.Due {
			is.Problem = cmp.Or(is.Problem, s.failed[unit].problem)
		}
		is.Problem = cmp.Or(is.Problem, s.unitProblem(ctx, r.Maintenance.Outside(p.Units())))
		// The helper is away for a moment whenever it restarts. That is not worth an event.
		if is.Problem != "" && is.Problem != was.Problem && err == nil {
			s.Event(fmt.Sprintf("%s has a problem with %s: %s", s.Node, p.Path, is.Problem))
		}
		status = append(status, is)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.status = status
	return err == nil
}

// unitProblem names the first unit that has failed. The result of a restart does not show that: a
// unit may die just after it, and systemd reports success for a unit that had failed before.
func (s *Syncer) unitProblem(ctx context.Context, units []string) string {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	for _, unit := range units {
		if s.HasFailed != nil && s.HasFailed(ctx, unit) {
			return fmt.Sprintf("%[1]s has failed; see 'journalctl -u %[1]s', fix the cause, and start the unit", unit)
		}
	}
	return ""
}

// load reloads or restarts each unit that is due, once for all paths. Units in maintenance stay
// due. It returns those that have loaded the files.
func (s *Syncer) load(ctx context.Context, m *cluster.Maintenance) (loaded []string) {
	var due []string
	changed := map[string][]config.EtcPath{} // by unit
	for _, p := range s.Paths {
		for _, unit := range m.Outside(statusOf(s.Status(), p.Path).Due) {
			if !slices.Contains(due, unit) && time.Since(s.failed[unit].at) > loadAgain {
				due = append(due, unit)
			}
			changed[unit] = append(changed[unit], p)
		}
	}
	for _, unit := range due {
		err := Load(ctx, s.Units, unit, changed[unit])
		if err == nil {
			delete(s.failed, unit)
			loaded = append(loaded, unit)
			continue
		}
		if s.failed == nil {
			s.failed = map[string]failure{}
		}
		s.failed[unit] = failure{time.Now(), "the files are installed, but not loaded: " + err.Error()}
	}
	return loaded
}

// Load makes a running unit read the changed paths. It restarts the unit if one of them asks for
// that, and reloads it otherwise.
func Load(ctx context.Context, units Units, unit string, changed []config.EtcPath) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	if slices.ContainsFunc(changed, func(p config.EtcPath) bool { return slices.Contains(p.Restart, unit) }) {
		return units.TryRestart(ctx, unit)
	}
	return units.TryReload(ctx, unit)
}

// Package dashboard serves the page on which people watch and manage the cluster, and the API of
// remote commands.
//
// The server renders each section of the page. It does so once for all open pages, and sends them
// the sections that have changed, as server-sent events.
package dashboard

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/monitor/remote"
)

// State is all that the dashboard shows.
type State struct {
	health.Snapshot
	Alarms  []health.Alarm
	Changes []history.Change         // oldest first
	Events  []cluster.Event          // oldest first
	LagAge  map[string]time.Duration // by standby
}

// Options are what a Board needs.
type Options struct {
	Users func(context.Context) map[string]cluster.User
	Run   remote.Run
	Log   *slog.Logger
}

// Board holds the latest State and serves it.
type Board struct {
	Options
	gate     *gate
	frame    atomic.Pointer[frame] // nil until the first State
	watchers atomic.Int32
	commands sync.Map // a semaphore for the commands of each user, by name
}

// frame is one State, rendered when somebody first asks.
type frame struct {
	page
	sections func() map[string]string // HTML by ID
	replaced chan struct{}            // closed when there is a newer frame
}

// New returns a Board. It shows nothing until Show is called.
func New(o Options) *Board {
	return &Board{Options: o, gate: newGate(o.Users, o.Log)}
}

// Show replaces the State. Only one goroutine may call it.
func (b *Board) Show(s State) {
	next := &frame{page: page{State: s}, replaced: make(chan struct{})}
	last := b.frame.Load()
	if last != nil {
		next.curves = last.curves
	}
	next.curves = next.curves.with(s)
	next.sections = sync.OnceValue(func() map[string]string { return b.renderSections(next.page) })
	if b.frame.Store(next); last != nil {
		close(last.replaced)
	}
}

// IsWatched reports whether a page is open.
func (b *Board) IsWatched() bool { return b.watchers.Load() > 0 }

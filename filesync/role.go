package filesync

import (
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"reflect"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// role remembers who is active, and who was. It is safe for concurrent use.
type role struct {
	dir  stateDir
	file string
	log  *slog.Logger

	mu    sync.Mutex
	state roleState
	saved roleHistory
}

type roleState struct {
	active  string // the node that last took the leader lock; empty before the first view
	current bool   // Consul can be read, so active is up to date
	hadLock bool   // this process has seen its node hold the lock, or need none in a pause
	alone   bool   // the cluster has no other manager
	stays   bool   // a pause or maintenance rules out an automatic hand-over
	removed bool   // this node has a tombstone
	epoch   cluster.Epoch
	options cluster.Options // nil before the first view, which gives the defaults
	roleHistory
}

// roleHistory survives a restart, so that a warning about missing files does.
type roleHistory struct {
	LastActive string `json:"last_active"`
	// Unmerged are the former active nodes whose last files may not have arrived.
	Unmerged map[string]takeover `json:"unmerged"`
}

// takeover is when an active node was replaced.
type takeover struct {
	At    time.Time     `json:"at"`
	Epoch cluster.Epoch `json:"epoch"` // of its successor
	// IndexLost is when the node came back without its index.
	IndexLost time.Time `json:"index_lost,omitzero"`
}

func openRole(dir stateDir, log *slog.Logger) *role {
	file := dir.path("index", "role.json")
	history, err := statefile.Read[roleHistory](file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot determine whose files may be missing", "error", err)
	}
	if history.Unmerged == nil {
		history.Unmerged = map[string]takeover{}
	}
	return &role{dir: dir, file: file, log: log, state: roleState{roleHistory: history}}
}

func (r *role) get() roleState {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.state
	s.Unmerged = maps.Clone(s.Unmerged)
	return s
}

func (r *role) observe(v cluster.View, self string, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &r.state
	if s.current = v.Info != nil; !s.current {
		return
	}
	s.active, s.epoch = v.Leader.Node, v.Leader.Epoch
	s.hadLock = s.hadLock || v.Leader.Node == self && (v.Leader.Held || v.Paused())
	s.options, s.stays = v.Options(self), v.Paused() || v.Maintenance() != nil
	_, s.removed = v.Removed[self]
	s.alone = len(membersOf(v, self, true)) == 0 // the peers of a runner are the managers
	if s.LastActive != s.active && s.LastActive != self {
		s.Unmerged[s.LastActive] = takeover{At: now, Epoch: s.epoch}
	}
	s.LastActive = s.active
	maps.DeleteFunc(s.Unmerged, func(name string, _ takeover) bool {
		_, member := v.Nodes[name]
		return !member || name == s.active
	})
}

// noteUnmerged records that the last files of a node may be missing, if the active node says so.
// This node may have joined later, or may have been offline while that node was active. The
// takeover has its original epoch, so a proof that this node has heard since then still counts.
func (r *role) noteUnmerged(node, sender string, t takeover) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &r.state
	if _, known := s.Unmerged[node]; !known && sender == s.active && node != sender {
		s.Unmerged[node] = t
	}
}

func (r *role) merged(node string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.state.Unmerged, node)
}

// noteLostIndex records that a former active node is back without its index. It returns when that
// was first seen.
func (r *role) noteLostIndex(node string, now time.Time) time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	t, unmerged := r.state.Unmerged[node]
	if unmerged && t.IndexLost.IsZero() {
		t.IndexLost = now
		r.state.Unmerged[node] = t
	}
	return t.IndexLost
}

// save writes the history if it has changed. Only one goroutine may call it.
func (r *role) save() {
	history := r.get().roleHistory
	if reflect.DeepEqual(history, r.saved) {
		return
	}
	if err := r.dir.write(statefile.Write, r.file, history); err != nil {
		r.log.Warn("cannot record whose files may be missing", "error", err)
		return
	}
	r.saved = history
}

package filesync

import (
	"maps"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// role remembers who is active, and who was.
type role struct {
	mu    sync.Mutex
	state roleState
}

type roleState struct {
	active   string // the node that last took the leader lock
	current  bool   // Consul can be read, so active is up to date
	epoch    cluster.Epoch
	handOver bool // the active node is handing over
	// unmerged are the former active nodes whose last files may not have arrived.
	unmerged map[string]takeover
}

// takeover is how an active node was replaced.
type takeover struct {
	at      time.Time
	planned bool
}

func (r *role) get() roleState {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.state
	s.unmerged = maps.Clone(s.unmerged)
	return s
}

func (r *role) observe(v cluster.View, self string, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := &r.state
	if s.current = v.Info != nil; !s.current {
		return
	}
	if s.unmerged == nil {
		s.unmerged = map[string]takeover{}
	}
	if s.active != v.Leader.Node && s.active != self {
		s.unmerged[s.active] = takeover{now, s.handOver}
	}
	s.active, s.epoch, s.handOver = v.Leader.Node, v.Leader.Epoch, v.Leader.Yields
	maps.DeleteFunc(s.unmerged, func(name string, _ takeover) bool {
		_, member := v.Nodes[name]
		return !member || name == s.active
	})
}

func (r *role) merged(node string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.state.unmerged, node)
}

package filesync

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// Wait returns when enough peers have, on their disks, everything that was written on this node
// before the call. Later writes do not prolong it. If ctx ends first, the error says what is
// missing. If a folder on this node does not work, it fails at once.
func (e *Engine) Wait(ctx context.Context, w cluster.FilesWait) error {
	if len(e.folders) == 0 {
		return nil
	}
	for _, f := range e.folders {
		if err := f.catchUp(ctx, w.Removals); err != nil {
			return fmt.Errorf("folder %s on %s: %w", f.Name, e.opts.Name, err)
		}
	}
	nodes, unsent := w.Nodes, backlog{}
	err := e.changed.waitFor(ctx, func() bool {
		if len(w.Nodes) == 0 {
			nodes = e.network.managers()
		}
		done := 0
		for _, node := range nodes {
			if unsent.isDelivered(e.folders, node) {
				done++
			}
		}
		return done >= w.Count || len(nodes) < w.Count && e.role.get().current
	})
	switch {
	case len(nodes) < w.Count:
		return fmt.Errorf("cannot wait for %s: %s has %d", cluster.Plural(w.Count, "standby"), e.opts.Name, len(nodes))
	case err != nil:
		return fmt.Errorf("%w: %s", err, e.describeLag(nodes))
	}
	return nil
}

// catchUp returns when every change that was made before the call has a version.
func (f *folder) catchUp(ctx context.Context, removals bool) error {
	var s *session
	var problem error
	err := f.engine.changed.waitFor(ctx, func() (done bool) {
		f.with(func(r *replica.Replica) {
			s, problem = f.ready, f.problem
			done = problem != nil || s != nil && (!r.IsActive() || r.Unversioned() == 0)
		})
		return done
	})
	if problem != nil {
		return problem
	}
	if err == nil {
		err = s.flush(ctx)
	}
	if err != nil {
		return fmt.Errorf("the scan has not finished: %w", err)
	}
	if err := errors.Join(s.check(), s.unreadable.summary("read")); err != nil || !removals {
		return err
	}
	return s.judgeRemovals()
}

// backlog holds the entries that each peer of each folder must still confirm. A peer that connects
// again is a new key, so it is compared again.
type backlog map[*replica.Peer][]*replica.Entry

func (b backlog) isDelivered(folders []*folder, node string) bool {
	delivered := true
	for _, f := range folders {
		f.with(func(r *replica.Replica) {
			p := r.Peer(node)
			if !p.Ready() {
				delivered = false
				return
			}
			entries, known := b[p]
			if !known {
				entries = p.Unsent()
			}
			for len(entries) > 0 && p.Has(entries[0]) {
				entries = entries[1:]
			}
			b[p], delivered = entries, delivered && len(entries) == 0
		})
	}
	return delivered
}

func (e *Engine) describeLag(nodes []string) string {
	var parts []string
	peers := e.comparePeers()
	for _, node := range nodes {
		if p := peers[node]; !p.ready {
			parts = append(parts, "file-sync on "+node+" is offline, still scans, or has a folder that does not work")
		} else if p.there.Changes > 0 {
			parts = append(parts, fmt.Sprintf("%s lacks %s", node, p.there))
		}
	}
	return strings.Join(parts, "; ")
}

// Drain waits until the active node has this node's files, as long as it is connected. A host
// that shuts down after a hand-over calls it before Close.
func (e *Engine) Drain(ctx context.Context) error {
	active := e.role.get().active
	for !e.opts.Runner && e.comparePeers()[active].ready && e.Report().Complete != cluster.Unknown {
		try, cancel := context.WithTimeout(ctx, time.Second)
		err := e.Wait(try, cluster.FilesWait{Count: 1, Nodes: []string{active}})
		cancel()
		if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
			return err
		}
	}
	return nil
}

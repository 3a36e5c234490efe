package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/statefile"
)

// A hand-over waits for files three times:
//
//  1. for the backlog, while this node still serves clients;
//  2. for the last uploads, when PostgreSQL has stopped and no more can be acknowledged;
//  3. for whatever the second wait had no time for, while the successor merges it.

// lastFilesTimeout bounds the second wait. It is part of the outage, and must end well before the
// standbys start an election of their own (confirmWithin).
const lastFilesTimeout = 500 * time.Millisecond

// waitForFiles returns when count of the nodes have every file that was written here so far. The
// hand-over that heals a partition does not wait: two databases are open until it ends.
func (h *Handler) waitForFiles(ctx context.Context, o order, count int, nodes ...string) error {
	if o.skipFiles || o.claim != nil || len(nodes) == 0 {
		return nil
	}
	if err := h.WaitFiles(ctx, cluster.FilesWait{Count: count, Nodes: nodes, Full: true}); err != nil {
		return fmt.Errorf("wait for files: %w", err)
	}
	return nil
}

// waitForLastFiles waits for all standbys that may win. If that takes too long, the hand-over
// continues: this node keeps the files, and its successor merges them.
func (h *Handler) waitForLastFiles(ctx context.Context, o order, nodes []string) {
	ctx, cancel := context.WithTimeout(ctx, lastFilesTimeout)
	defer cancel()
	if err := h.waitForFiles(ctx, o, len(nodes), nodes...); err != nil {
		h.Log.Warn("the next active node will merge the last files", "error", err)
	}
}

// successors returns the nodes that may win a hand-over: its target, or the electable standbys.
func (h *Handler) successors(o order) (nodes []string) {
	if o.target != "" {
		return []string{o.target}
	}
	view, _, db := h.snapshot()
	for _, s := range db.Standbys {
		if _, member := view.Nodes[s.Name]; member && !view.Options(s.Name).Bool("no_failover") {
			nodes = append(nodes, s.Name)
		}
	}
	return nodes
}

// ReadTerm reads from a handler's state file when the application may have written files on its
// node. If the file cannot be read, the node counts as serving, so that no upload is reverted.
func ReadTerm(stateFile string) cluster.Term {
	d, err := statefile.Read[durable](stateFile)
	if err != nil {
		return cluster.Term{Serving: !errors.Is(err, fs.ErrNotExist)}
	}
	term := cluster.Term{Minority: d.State == cluster.ActiveMinority}
	term.Serving = term.Minority || d.State == cluster.Active || d.State == cluster.Maintenance
	if d.Tried > 0 || d.Made > 0 {
		term.ID = fmt.Sprintf("epoch %d, minority timeline %d", d.Tried, d.Made)
	}
	return term
}

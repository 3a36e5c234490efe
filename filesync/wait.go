package filesync

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// maxRounds bounds a wait. A file that vanishes may live on under another name, as a link or as a
// copy, so the wait needs another round for the new files. But nothing tells a copy from the next
// mail in a busy queue. The last round therefore ends the wait, even if more files have vanished.
const maxRounds = 5

// Wait returns when enough peers have, on their disks, everything that was written or removed on
// this node before the call, except held removals. It follows data that moves meanwhile; see
// maxRounds. If ctx ends first, the error says what is missing, unless the wait is strict. If a
// folder on this node does not work, it fails at once.
func (e *Engine) Wait(ctx context.Context, w cluster.FilesWait) error {
	if err := e.wait(ctx, w, e.folders); err != nil {
		return err
	}
	role := e.role.get()
	isActive := w.Strict || role.current && role.active == e.opts.Name // Strict comes from an active node
	if isActive && slices.ContainsFunc(e.folders, (*folder).lacksTerm) {
		return fmt.Errorf("on %s, %w", e.opts.Name, errNoTerm)
	}
	return nil
}

// wait is Wait for some of the folders. It covers only the changes that get a version.
func (e *Engine) wait(ctx context.Context, w cluster.FilesWait, folders []*folder) error {
	if len(folders) == 0 {
		return nil
	}
	if err := e.unlinked.problem(true); err != nil && w.Strict {
		return fmt.Errorf("on %s, %w", e.opts.Name, err)
	}
	unsent := backlog{}
	for round := range maxRounds {
		before := e.vanished()
		// Later removals can take seconds to be judged, and the caller does not need them.
		if err := e.catchUp(ctx, w, folders, round == 0); err != nil {
			return err
		}
		unsent.addFiles(folders)
		if err := e.waitForPeers(ctx, w, folders, unsent); err != nil || e.vanished() == before {
			return err
		}
	}
	return nil
}

// vanished counts the synced names that were removed or renamed so far.
func (e *Engine) vanished() (n uint64) {
	for _, f := range e.folders {
		if s, _ := f.state(); s != nil {
			n += s.watcher.countVanished()
		}
	}
	return n
}

// catchUp returns when every change that was made before the call has a version. With removals, it
// also waits until those are confirmed or held.
func (e *Engine) catchUp(ctx context.Context, w cluster.FilesWait, folders []*folder, removals bool) error {
	for _, f := range folders {
		err := f.catchUp(ctx, removals && w.Full)
		if err == nil && removals && !w.Full {
			err = f.waitUntilJudged(ctx, f.unjudged())
		}
		if err != nil {
			return fmt.Errorf("folder %s on %s: %w", f.Name, e.opts.Name, err)
		}
	}
	return nil
}

// waitForPeers returns when enough peers have confirmed their backlog.
func (e *Engine) waitForPeers(ctx context.Context, w cluster.FilesWait, folders []*folder, unsent backlog) error {
	nodes := w.Nodes
	err := e.changed.waitFor(ctx, func() bool {
		if len(w.Nodes) == 0 {
			nodes = e.network.managers()
		}
		// A peer that is new in the backlog may bring files to merge, which the others then lack.
		for hasNewPeer := false; ; hasNewPeer = true {
			if w.Full && e.isMerging() {
				clear(unsent)
				return false
			}
			if hasNewPeer {
				unsent.addFiles(folders)
			}
			known, done := len(unsent), 0
			for _, node := range nodes {
				if unsent.isDelivered(folders, node, w) {
					done++
				}
			}
			if !w.Full || len(unsent) == known {
				return done >= w.Count || len(nodes) < w.Count && e.role.get().current
			}
		}
	})
	switch {
	case len(nodes) < w.Count:
		return fmt.Errorf("cannot wait for %s: %s has %d", cluster.Plural(w.Count, "standby"), e.opts.Name, len(nodes))
	case err != nil && !w.Strict: // describeLag is costly, and strangers can start strict waits
		return fmt.Errorf("%w: %s", err, e.describeLag(nodes))
	}
	return err
}

// isMerging reports whether this is the active node, and still fetches files from other managers.
func (e *Engine) isMerging() (merging bool) {
	for _, f := range e.folders {
		f.with(func(r *replica.Replica) {
			merging = merging || r.IsActive() && slices.ContainsFunc(r.Peers(), (*replica.Peer).OffersFiles)
		})
	}
	return merging
}

// catchUp returns when every change that was made before the call has a version.
func (f *folder) catchUp(ctx context.Context, removals bool) error {
	s, err := f.waitForSession(ctx, func(r *replica.Replica) bool { return !r.IsActive() || r.Unversioned() == 0 })
	if err != nil {
		return err
	}
	return s.indexChanges(ctx, removals)
}

var errNoTerm = errors.New("file-sync does not know that this node is active, " +
	"so it may undo the application's writes. Its handler.json may have been deleted. " +
	"Hand over with 'understudy cluster set-active --skip-files NAME'")

// lacksTerm reports whether the folder takes the application's writes for those on a standby.
// They get no version, so no peer would seem to lack them.
func (f *folder) lacksTerm() bool {
	term := f.engine.opts.Term()
	s, _ := f.state()
	return !term.Serving && (term.Missing || s != nil && s.terms.phase(term) == termClosed)
}

// waitForSession returns when the folder is scanned and its replica meets a condition. It fails at
// once if the folder does not work.
func (f *folder) waitForSession(ctx context.Context, isMet func(*replica.Replica) bool) (s *session, problem error) {
	err := f.engine.changed.waitFor(ctx, func() (done bool) {
		f.with(func(r *replica.Replica) {
			s, problem = f.ready, f.problem
			done = problem != nil || s != nil && isMet(r)
		})
		return done
	})
	switch {
	case problem != nil || err == nil:
		return s, problem
	case s != nil && f.isOldCopy():
		return s, fmt.Errorf("%w: %w", err, errUnrepaired)
	}
	return s, fmt.Errorf("the scan has not finished: %w", err)
}

// indexChanges returns when the index has every change that was made before the call. Unlike
// catchUp, it needs no other node: a suspect file has no version until another manager answers.
func (s *session) indexChanges(ctx context.Context, removals bool) error {
	if err := s.flush(ctx); err != nil {
		return fmt.Errorf("the scan has not finished: %w", err)
	}
	if err := errors.Join(s.syncTop(), s.unreadable.summary("read")); err != nil || !removals {
		return err
	}
	unjudged := s.unjudged()
	if err := s.judgeRemovals(ctx, unjudged); err != nil || len(unjudged) == 0 {
		return err
	}
	return s.waitUntilJudged(ctx, unjudged)
}

// backlog holds the entries that each peer of each folder must still confirm. A peer that connects
// again is a new key, so it is compared again.
type backlog map[*replica.Peer][]*replica.Entry

// addFiles adds the files that the peers in the backlog lack by now, but no later removals.
func (b backlog) addFiles(folders []*folder) {
	isRemoval := func(e *replica.Entry) bool { return e.State != replica.Present }
	for _, f := range folders {
		f.with(func(r *replica.Replica) {
			for _, p := range r.Peers() {
				if entries, known := b[p]; known {
					b[p] = append(entries, slices.DeleteFunc(slices.Clone(p.Unsent()), isRemoval)...)
				}
			}
		})
	}
}

func (b backlog) isDelivered(folders []*folder, node string, w cluster.FilesWait) bool {
	delivered := true
	for _, f := range folders {
		delivered = delivered && !f.owesTop(node)
		f.with(func(r *replica.Replica) {
			p := r.Peer(node)
			if !p.Ready() || p.Runner && len(w.Nodes) == 0 {
				delivered = false
				return
			}
			entries, known := b[p]
			if !known {
				entries = p.Unsent()
			}
			for len(entries) > 0 && (p.Has(entries[0]) || w.SkipWithheld && r.Withholds(entries[0].Name)) {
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
		} else if i := slices.IndexFunc(e.folders, func(f *folder) bool { return f.owesTop(node) }); i >= 0 {
			parts = append(parts, fmt.Sprintf("%s lacks the owner or the mode of %s", node, e.folders[i].Name))
		}
	}
	if e.isMerging() {
		parts = append(parts, e.opts.Name+" still merges files from other nodes")
	}
	for _, c := range slices.Concat(e.folderStatus().held, e.damageConditions()) {
		parts = append(parts, c.message)
	}
	return strings.Join(parts, "; ")
}

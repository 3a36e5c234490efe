package filesync

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/logs"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// largeFile is the size from which a file is hashed and fetched apart from the others, so
	// that a video does not delay a thousand thumbnails.
	largeFile = 8 << 20

	// A batch is made durable and entered in the index as one.
	batchFiles = 1000
	batchBytes = 32 << 20

	// Of each file, up to keepCount versions stay for keepFor, and as many local ones for ever.
	keepCount = 10
	keepFor   = cluster.KeepVersionsFor
)

// session works on a folder from a first full scan until the folder fails: until it is unmounted,
// replaced or read-only, or its index cannot be written.
type session struct {
	*folder
	ctx     context.Context
	rootID  tree.ID // of the folder when the session began
	terms   *terms
	index   *index
	watcher *watcher

	// termBeforeBoot is the last term before the boot. It is empty if there is none, or if an earlier
	// session has watched the folder since. firstScan sets it before any other scan runs.
	termBeforeBoot string

	generations   generations
	noteInnerOnce func() error

	small, large queue    // names to scan
	unread       unread   // the files in large
	largeTodo    []string // names for the puller of large files; guarded by the folder's mu
	unreadable   failures // of scans
	unwritable   failures // of steps
	remnants     sync.Map // their names, as the scans found them
}

func runSession(ctx context.Context, f *folder) (err error) {
	if f.patternsErr != nil {
		return fmt.Errorf("correct its ignore patterns in understudy.yaml: %w", f.patternsErr)
	}
	group, ctx := errgroup.WithContext(ctx)
	s := &session{folder: f, ctx: ctx}
	s.noteInnerOnce = sync.OnceValue(s.noteInnerFolders)
	group.Go(func() error {
		if err := s.open(); err != nil {
			return err
		}
		group.Go(func() error { return s.watcher.run(ctx) })
		if err := s.firstScan(); err != nil {
			return err
		}
		if err := s.closeTermAfterBoot(s.extendFirstScan); err != nil {
			return err
		}
		f.applyOldCopy()
		f.setState(s, nil)
		for _, large := range []bool{false, true} {
			group.Go(func() error { return s.scanChanges(large) })
			group.Go(func() error { return s.pull(large) })
		}
		group.Go(s.rescanRegularly)
		group.Go(s.followTop)
		group.Go(s.followRemovals)
		group.Go(s.followOldCopy)
		group.Go(func() error { return s.every(time.Minute, s.prune) })
		group.Go(func() error { return s.every(f.engine.opts.DiskTimeout/3, s.probeDisk) })
		group.Go(func() error { return s.every(time.Second, func() error { s.updateStrays(nil, nil); return nil }) })
		return s.followTerms()
	})
	err = group.Wait()
	if s.index != nil {
		s.index.close()
	}
	if s.terms != nil && errors.As(err, new(diskFault)) {
		if err := s.terms.noteFault(); err != nil { // the next session tries again
			f.engine.opts.Logger.Warn("cannot record the fault of a disk", "folder", f.Name, "error", err)
		}
	}
	return err
}

func (s *session) open() (err error) {
	if s.terms, err = openTerms(s.folder); err != nil {
		return err
	}
	check := s.check
	if s.terms.get().Faulted { // after an error, ext4 may look writable until a write fails
		check = func() error { return s.touchMarker(false) }
	}
	if err := check(); err != nil {
		s.noteStrays()
		return err
	}
	s.lastSearch = straySearch{}
	if s.index, err = openIndex(s.engine.stateDir, s.ID); err != nil {
		return err
	}
	s.applyRole() // or the index could announce what it must withhold
	if err := s.loadIndex(); err != nil {
		return err
	}
	s.watcher = newWatcher(s.patterns.Ignores, func(names map[string]scanFlags) {
		s.silent.noteEvents(names)
		s.small.addAll(names)
	})
	return nil
}

// firstScan finds what has changed while nobody watched. A file that is gone counts as deleted
// only if this node was active all that time, its disk has not failed, and the folder is no copy.
func (s *session) firstScan() error {
	found, err := s.readMarker()
	if err != nil {
		return err
	}
	if err := s.refuseOldCopy(found); err != nil {
		return err
	}
	switchErr := s.switchDisk(found)
	indexed, err := s.index.generation()
	if err = errors.Join(switchErr, err); err != nil {
		return err
	}
	state, term := s.terms.get(), s.engine.opts.Term()
	s.termBeforeBoot = state.termBefore(s.engine.boot)
	down := downtime{
		origin:  originOf(indexed, found, state.hasMarker(s.markerFile())),
		crashed: state.mayHaveCrashed(term, s.engine.boot),
		end:     time.Now(),
	}
	if down.origin == lostIndex {
		down.end = s.markerTime()
		s.indexLost.Store(true)
	}
	if down.origin == oldCopy || state.Back {
		if err := s.noteOldCopy(); err != nil {
			return err
		}
	}
	trusted := down.origin == sameFolder && found.ID != 0
	if trusted {
		s.generations.trust(found)
		s.generations.noteIndexed(indexed)
		if err := s.commitPending(); err != nil {
			return err
		}
	}
	if trusted && indexed.ID == 0 { // or a first save that fails would look like the loss of the index
		if err := s.index.save(nil, s.generations.forIndex()); err != nil {
			return err
		}
	}
	first := scan{session: s, hashLarge: true, downtime: down}
	if err := first.run(map[string]scanFlags{".": deep}); err != nil {
		return err
	}
	if err := first.run(s.orphans()); err != nil {
		return err
	}
	replaced := state.Back || down.origin == oldCopy || down.origin == currentCopy
	if err := s.openTop(replaced); err != nil {
		return err
	}
	if replaced {
		// The folder was lost as a whole, so the removals that began that loss were not meant
		// either.
		if err := s.decide((*replica.Replica).RefuseRemovals); err != nil {
			return err
		}
		s.engine.events.record(fmt.Sprintf(
			"the folder %s on %s was replaced; it will be repaired from the other nodes", s.Name, s.engine.opts.Name))
	}
	if !trusted {
		if err := s.renewMarker(); err != nil {
			return err
		}
	}
	state.Seen, state.Since, state.Back, state.Faulted = term.ID, time.Now().UnixNano(), false, false
	state.Boot = s.engine.boot.id
	state.setMarker(s.markerFile())
	return s.terms.set(state)
}

// extendFirstScan scans what has changed during the first scan after a boot. Like the findings of
// that scan, these changes replace no version: the node may have been a standby by then.
func (s *session) extendFirstScan() error {
	s.watcher.drain()
	names := s.small.peek()
	if s.watcher.problem() != nil {
		names = map[string]scanFlags{".": deep}
	}
	rest := scan{session: s, hashLarge: true, downtime: downtime{crashed: true}}
	return rest.run(names)
}

// orphans returns the names in the index that a scan from the top does not reach.
func (s *session) orphans() map[string]scanFlags {
	names := map[string]scanFlags{}
	s.with(func(r *replica.Replica) {
		for _, name := range r.Orphans() {
			names[name] = deep
		}
	})
	return names
}

// renewMarker makes the folder on disk the one that the index describes.
func (s *session) renewMarker() error {
	if err := s.createMarker(1); err != nil {
		return err
	}
	created, err := s.readMarker()
	if err != nil {
		return err
	}
	s.generations.trust(created)
	return s.index.save(nil, created)
}

func (s *session) every(interval time.Duration, do func() error) error {
	for wait.Sleep(s.ctx, interval) == nil {
		if err := do(); err != nil {
			return err
		}
	}
	return s.ctx.Err()
}

// openRoot opens the folder for one batch of work. No descriptor stays open between batches, so an
// operator can unmount the folder.
func (s *session) openRoot() (*tree.Dir, error) {
	root, err := tree.OpenExactly(s.Path)
	if err != nil {
		return nil, s.explain(err)
	}
	if err := s.checkRoot(root); err != nil {
		root.Close()
		return nil, err
	}
	return root, nil
}

func (s *session) checkRoot(root *tree.Dir) error {
	info, err := root.Stat(".")
	if err = errors.Join(err, s.checkMarker(root), root.CheckWritable()); err != nil {
		return s.explain(err)
	}
	if s.rootID == (tree.ID{}) {
		s.rootID = info.ID
	}
	if s.rootID != info.ID {
		return errors.New("the directory was replaced; scanning it again")
	}
	return nil
}

func (s *session) check() error {
	root, err := s.openRoot()
	if err == nil {
		root.Close()
	}
	return err
}

// probeDisk reports the folder as failed while a write takes too long.
func (s *session) probeDisk() error {
	timeout, written := s.engine.opts.DiskTimeout, make(chan error)
	go func() { written <- s.touchMarker(true) }()
	select {
	case err := <-written:
		return err
	case <-time.After(timeout):
	}
	s.setState(nil, fmt.Errorf("its disk hangs: a write has taken more than %s", timeout))
	err := cmp.Or(<-written, s.ctx.Err())
	if err == nil {
		s.setState(s, nil)
	}
	return err
}

// commit makes entries durable, and then known to the peers. The caller holds writing.
func (s *session) commit(entries []*replica.Entry) error {
	if len(entries) == 0 {
		return nil
	}
	now := time.Now()
	s.with(func(r *replica.Replica) { entries = r.Dated(entries, now) })
	g := s.generations.forIndex()
	if err := s.index.save(entries, g); err != nil {
		return err
	}
	s.generations.noteIndexed(g)
	s.put(entries)
	return nil
}

func (s *session) put(entries []*replica.Entry) {
	now := time.Now()
	s.update(func(r *replica.Replica) {
		for _, e := range entries {
			r.Put(e, now)
		}
	})
}

// decide commits the entries that a decision returns.
func (s *session) decide(decision func(*replica.Replica) []*replica.Entry) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	var entries []*replica.Entry
	s.update(func(r *replica.Replica) { entries = decision(r) })
	return s.commit(entries)
}

// flush returns when the index has every change that was made before the call.
func (s *session) flush(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	watched := s.watcher.watched.Load()
	s.watcher.drain()
	s.scanRemnants()
	if s.watcher.problem() != nil {
		s.small.add(".", deep)
	}
	for _, name := range s.unreadable.names() {
		s.small.add(name, deep|rehash)
	}
	if err := s.small.flush(ctx); err != nil {
		return err
	}
	// A file may have left a new directory before its watch began. Only the new name has an event.
	if s.watcher.watched.Load() != watched {
		s.watcher.drain()
		if err := s.small.flush(ctx); err != nil {
			return err
		}
	}
	return cmp.Or(s.large.flush(ctx), s.ctx.Err()) // a session that has ended sees no changes
}

func (s *session) prune() error {
	before := time.Now().Add(-keepFor)
	if err := s.versions.Prune(before, keepCount); err != nil {
		s.engine.opts.Logger.Warn("cannot remove old versions", "folder", s.Name, "error", err)
	}
	if err := s.index.pruneDisks(before); err != nil {
		s.engine.opts.Logger.Warn("cannot remove the index of a former disk", "folder", s.Name, "error", err)
	}
	return nil
}

// failures holds the current error of each name. It is safe for concurrent use.
type failures struct {
	mu     sync.Mutex
	byName map[string]error
}

// set records the result of the latest attempt.
func (f *failures) set(name string, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case err == nil:
		delete(f.byName, name)
	case f.byName == nil:
		f.byName = map[string]error{name: err}
	default:
		f.byName[name] = err
	}
}

// names returns the names that fail.
func (f *failures) names() (names []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for name := range f.byName {
		names = append(names, name)
	}
	return names
}

// hasNoRoom reports whether a name fails because a disk or a quota is full.
func (f *failures) hasNoRoom() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, err := range f.byName {
		if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
			return true
		}
	}
	return false
}

// summary returns one error for all, or nil.
func (f *failures) summary(verb string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.byName) == 0 {
		return nil
	}
	first := slices.Min(slices.Collect(maps.Keys(f.byName)))
	return fmt.Errorf("cannot %s %s, such as %q: %w", verb, cluster.Plural(len(f.byName), "file"), logs.Cut(first, maxQuotedName), f.byName[first])
}

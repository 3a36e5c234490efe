package filesync

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// silentFor is how long a write without an event is reported, unless the file raises one sooner.
const silentFor = time.Hour

// silentWrites knows the files that a program writes without an event, usually through mmap. Only
// the regular full scan finds such a write, so the standbys' copies are old most of the time.
type silentWrites struct {
	mu    sync.Mutex
	heard map[string]scanFlags // the events since the full scan began; nil between two such scans
	found map[string]time.Time // when a full scan last found such a write
}

// wasWritten reports whether a file was written in place since its entry was made. It leaves out
// files with a second name, because the event of a write may be for that name.
func wasWritten(old *replica.Entry, now tree.Info) bool {
	isSameFile := old.State == replica.Present && now.ID.Inode == old.Inode // a removed file's inode is reused
	return isSameFile && now.Mode.IsRegular() && !now.HardLinked && !old.Linked && clampedUnixNano(now.ModTime) != old.ModTime
}

// noteEvents clears the names. A program raises an event when it unmaps and closes its file.
func (w *silentWrites) noteEvents(names map[string]scanFlags) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for name := range names {
		delete(w.found, name)
	}
	if w.heard != nil {
		maps.Copy(w.heard, names)
	}
}

func (w *silentWrites) beginScan() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.heard = map[string]scanFlags{}
}

// endScan records those of the written files that have raised no event since beginScan.
func (w *silentWrites) endScan(written []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.found == nil {
		w.found = map[string]time.Time{}
	}
	_, overflowed := w.heard["."]
	for _, name := range written {
		if _, heard := w.heard[name]; !heard && !overflowed {
			w.found[name] = time.Now()
		}
	}
	w.heard = nil
}

// names forgets the files that no longer count, and returns the others.
func (w *silentWrites) names(counts func(name string) bool) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	maps.DeleteFunc(w.found, func(name string, at time.Time) bool { return time.Since(at) > silentFor || !counts(name) })
	return slices.Sorted(maps.Keys(w.found))
}

// rescanForSilentWrites is rescan, and notes the writes that have raised no event.
func (s *session) rescanForSilentWrites() error {
	s.silent.beginScan()
	written, err := s.rescan()
	s.watcher.drain()
	if s.watcher.problem() != nil {
		written = nil
	}
	s.silent.endScan(written)
	return err
}

// silentConditions warns of the files that are written without an event on the active node.
func (f *folder) silentConditions() []condition {
	var names []string
	f.with(func(r *replica.Replica) {
		names = f.silent.names(func(name string) bool { return r.IsActive() && r.Get(name).Stamp != 0 })
	})
	if len(names) == 0 {
		return nil
	}
	return []condition{{key: "silent " + f.ID, message: fmt.Sprintf(
		"a program on %s writes %s without an event, such as %q, so a failover can go back to an old copy. "+
			`See "Files that a program maps into memory" in docs/guides/files.md`,
		f.engine.opts.Name, cluster.Plural(len(names), "file"), f.fullName(names[0]))}}
}

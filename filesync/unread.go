package filesync

import (
	"slices"
	"sync"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// unread knows the files that wait in the queue of large files. One may move again each time before
// its turn comes, so that no number of scans finds its new name. It is safe for concurrent use.
type unread struct {
	names sync.Map // the latest name, by unreadID
}

// unreadID stays the same when a file is renamed. The time tells it from one that reuses the inode.
type unreadID struct {
	inode   uint64
	modTime int64
}

func unreadIDOf(e *replica.Entry) unreadID { return unreadID{e.Inode, e.ModTime} }

func (u *unread) add(name string, info tree.Info) {
	u.names.Store(unreadID{info.ID.Inode, clampedUnixNano(info.ModTime)}, name)
}

// forget drops the files whose latest name a scan has visited.
func (u *unread) forget(scanned map[string]scanFlags) {
	for id, name := range u.names.Range {
		if _, found := scanned[name.(string)]; found {
			u.names.CompareAndDelete(id, name)
		}
	}
}

// withoutOldNames returns a copy of the removals, without those of files that are still unread
// under another name. A peer would otherwise remove its only copy. A file that has a name left in
// the index does not wait, because it may get new hard links all the time.
func (s *session) withoutOldNames(removals []*replica.Entry) []*replica.Entry {
	waits := map[unreadID]bool{}
	for _, e := range removals {
		if _, found := s.unread.names.Load(unreadIDOf(e)); found {
			waits[unreadIDOf(e)] = true
		}
	}
	if len(waits) > 0 {
		s.with(func(r *replica.Replica) {
			for e := range r.All() {
				if e.State == replica.Present {
					delete(waits, unreadIDOf(e))
				}
			}
		})
	}
	return slices.DeleteFunc(slices.Clone(removals), func(e *replica.Entry) bool { return waits[unreadIDOf(e)] })
}

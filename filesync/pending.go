package filesync

import (
	"path"
	"slices"

	"go.etcd.io/bbolt"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// A standby may crash after it has replaced a file, and before the index has the new entry. The
// file would then pass for a local change, and be reverted, although a wait may have relied on this
// copy alone. So the index stores the new entry as pending before the rename.
//
// That goes for new names too. Such a file would pass for an upload if the node's term is open, or
// if the node is promoted. It would then undo an overwrite or a removal that the node has missed.
// So would a file that the active node has merged.

// pendingKey names the bucket of the pending entries. The next save removes it.
var pendingKey = []byte("pending")

// notePending stores the entries of the jobs that need it. The caller holds writing.
func (s *session) notePending(jobs []*job) error {
	jobs = slices.DeleteFunc(slices.Clone(jobs), func(j *job) bool {
		return j.err != nil || j.temp == "" || j.New.IsDir()
	})
	if len(jobs) == 0 {
		return nil
	}
	return s.index.update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(pendingKey)
		for i := 0; err == nil && i < len(jobs); i++ {
			e := *jobs[i].New
			e.Stamp, e.Inode, e.Unknown = unknownStamp, jobs[i].made.Inode, jobs[i].owner.unknown
			err = saveEntry(b, &e)
		}
		return err
	})
}

// commitPending commits the pending entries whose files have got their names. The next scan reads
// those files.
func (s *session) commitPending() error {
	pending, err := s.index.loadFrom(pendingKey)
	if err != nil || len(pending) == 0 {
		return err
	}
	root, err := s.openRoot()
	if err != nil {
		return err
	}
	defer root.Close()
	var renamed []*replica.Entry
	dirs := map[string]bool{}
	for _, e := range pending {
		if info, err := root.Stat(e.Name); err == nil && isPendingFile(info, e) {
			renamed, dirs[path.Dir(e.Name)] = append(renamed, e), true
		}
	}
	if err := s.syncChanges(root, dirs); err != nil {
		return err
	}
	return s.decide(func(*replica.Replica) []*replica.Entry { return renamed })
}

// isPendingFile also compares the time, because another file can reuse an inode.
func isPendingFile(info tree.Info, e *replica.Entry) bool {
	if e.Kind == replica.Symlink {
		return info.Target == e.Data
	}
	return info.ID.Inode == e.Inode && clampedUnixNano(info.ModTime) == e.ModTime
}

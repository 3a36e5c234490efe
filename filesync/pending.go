package filesync

import (
	"cmp"
	"path"
	"slices"

	"go.etcd.io/bbolt"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// A node may crash after a step has changed a file, and before the index has the new entry. The
// file would then pass for a local change. So the index stores the new entry as pending first.
//
// Otherwise a standby would revert the file, although a wait may have relied on this copy alone. If
// the node's term is open, or if the node is promoted, the file would pass for an upload. It would
// then undo an overwrite or a removal that the node has missed.

// pendingKey names the bucket of the pending entries. The next save removes it.
var pendingKey = []byte("pending")

// needsPending reports whether a job is about to change a file or a link. A void step stores
// nothing, because its entry could stay until the next start, and then replace a later one.
func (j *job) needsPending() bool {
	isVoid := j.err != nil || j.session.entry(j.New.Name) != j.Old
	return !isVoid && !j.New.IsDir() && (j.temp != "" || j.change() == metaChange)
}

// notePending stores the entries of the jobs that need it. The caller holds writing.
func (s *session) notePending(jobs []*job) error {
	jobs = slices.DeleteFunc(slices.Clone(jobs), func(j *job) bool { return !j.needsPending() })
	if len(jobs) == 0 {
		return nil
	}
	return s.index.update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(pendingKey)
		for i := 0; err == nil && i < len(jobs); i++ {
			e := *jobs[i].New
			e.Stamp, e.Unknown = unknownStamp, jobs[i].owner.unknown
			e.Inode = cmp.Or(jobs[i].made.Inode, jobs[i].Old.Inode)
			err = saveEntry(b, &e)
		}
		return err
	})
}

// commitPending commits the pending entries that the disk has. The next scan reads those files.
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
	var installed []*replica.Entry
	touched := map[string]bool{}
	for _, e := range pending {
		info, err := root.Stat(e.Name)
		inPlace := e.Kind == replica.File && e.Inode == s.entry(e.Name).Inode
		switch {
		case err != nil || !isPendingFile(info, e):
		case !inPlace:
			installed, touched[path.Dir(e.Name)] = append(installed, e), true
		case hasModeAndOwner(info, e.Mode, s.engine.owners.resolve(e.Owner)):
			installed, touched[e.Name] = append(installed, e), true
		}
	}
	if err := s.syncChanges(root, touched); err != nil {
		return err
	}
	return s.decide(func(*replica.Replica) []*replica.Entry { return installed })
}

// isPendingFile also compares the time, because another file can reuse an inode.
func isPendingFile(info tree.Info, e *replica.Entry) bool {
	if e.Kind == replica.Symlink {
		return info.Target == e.Data
	}
	return info.ID.Inode == e.Inode && clampedUnixNano(info.ModTime) == e.ModTime
}

func hasModeAndOwner(info tree.Info, mode uint32, owner localOwner) bool {
	isOwner := owner.uid < 0 || info.UID == owner.uid && info.GID == owner.gid
	return isOwner && uint32(info.Mode&tree.Permissions) == mode
}

package filesync

import (
	"errors"
	"io/fs"
	"path"
	"slices"

	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/node/statefile"
)

// An operator may list a parent in place of a folder. The parent syncs that folder's marker like
// any file, and that folder's index misses all changes. So neither says anything about the files
// from then on, and the folder starts as a new one if it is listed again.

// isShared reports whether the active node syncs this folder with this node, or needs no other
// manager. Until then, the folder may be a typo, and the index of an inner folder is still right.
func (s *session) isShared(r *replica.Replica) bool {
	role := s.engine.role.get()
	if r.IsActive() {
		return role.alone || slices.ContainsFunc(r.Peers(), (*replica.Peer).Ready)
	}
	return r.Peer(role.active).Ready()
}

// noteInnerFolders records this folder as the parent of each former folder whose marker it holds.
func (s *session) noteInnerFolders() error {
	var ids []string
	s.with(func(r *replica.Replica) {
		for e := range r.All() {
			if dir := path.Dir(e.Name); path.Base(dir) == folders.MarkerDir {
				// A marker counts only in its own place, because the application can create any name.
				if id, _ := folders.ID("/", string(s.fullName(path.Dir(dir)))); id == path.Base(e.Name) {
					ids = append(ids, id)
				}
			}
		}
	})
	for _, id := range ids {
		inner := terms{dir: s.engine.stateDir, file: s.engine.stateDir.termsFile(id)}
		state, err := statefile.Read[termsState](inner.file)
		if err != nil { // this node never synced that folder, or the folder will report the error
			continue
		}
		inner.state, state.Parent = state, s.ID
		if err := inner.set(state); err != nil {
			return err
		}
	}
	return nil
}

// startAfterParent drops the index and replaces the marker. It returns the folder's new state. A
// term that either folder has closed stays closed, so that a standby's stale files do not spread.
func (f *folder) startAfterParent(old termsState) (termsState, error) {
	dir := f.engine.stateDir
	if err := dir.remove(dir.indexFile(f.ID)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return termsState{}, err
	}
	state := termsState{Closed: old.Closed}
	if parent, _ := statefile.Read[termsState](dir.termsFile(old.Parent)); parent.Closed == f.engine.opts.Term().ID {
		state.Closed = parent.Closed
	}
	return state, f.createMarker(0)
}

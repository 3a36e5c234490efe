package filesync

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/node/statefile"
)

// errUnrepaired ends a wait on the active node. It can last until an operator acts.
var errUnrepaired = errors.New("the folder is an old copy, and no other manager has replaced its outdated files yet")

// oldCopyFile exists from the first scan of an old copy until the folder has caught up with another
// manager. The index cannot tell: after that scan it describes the copy, which then lacks nothing.
// An operator deletes the file to accept the copy.
func (f *folder) oldCopyFile() string {
	return f.engine.stateDir.path("folders", f.ID+".old-copy")
}

// noteOldCopy does nothing on a runner, which is never complete without the active node.
func (f *folder) noteOldCopy() error {
	if f.engine.opts.Runner {
		return nil
	}
	return f.engine.stateDir.write(statefile.Write, f.oldCopyFile(), time.Now())
}

func (f *folder) isOldCopy() bool {
	_, err := os.Lstat(f.oldCopyFile())
	return err == nil
}

// applyOldCopy tells the replica whether oldCopyFile exists, and returns that.
func (f *folder) applyOldCopy() bool {
	isOld := f.isOldCopy()
	f.with(func(r *replica.Replica) { r.SetOldCopy(isOld) })
	return isOld
}

func (s *session) followOldCopy() error {
	readySince := map[*replica.Peer]time.Time{} // a peer that connects again is a new key
	return s.every(time.Second, func() error { s.updateOldCopy(readySince); return nil })
}

// updateOldCopy deletes oldCopyFile if the folder has caught up, or no other manager is left.
func (f *folder) updateOldCopy(readySince map[*replica.Peer]time.Time) {
	if !f.applyOldCopy() || !f.engine.role.get().alone && !f.hasCaughtUp(readySince) {
		return
	}
	err := f.engine.stateDir.remove(f.oldCopyFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.engine.opts.Logger.Warn("cannot record that an old copy is repaired",
			"folder", f.Name, "error", err)
	}
}

// hasCaughtUp reports whether a manager is ready, and the folder has what each such manager had
// when it became ready. Later changes do not count, because some uploads always wait. A folder with
// a suspect file has not caught up, even if no manager has anything to replace that file with.
func (f *folder) hasCaughtUp(readySince map[*replica.Peer]time.Time) bool {
	var compared, behind bool
	f.with(func(r *replica.Replica) {
		now := time.Now()
		behind = r.HasSuspects()
		for _, p := range r.Peers() {
			if !p.Ready() || p.Runner {
				delete(readySince, p)
				continue
			}
			if readySince[p].IsZero() {
				readySince[p] = now
			}
			here, _ := p.Lag(now)
			compared = true
			behind = behind || here.Changes > 0 && here.AgeMs >= now.Sub(readySince[p]).Milliseconds()
		}
	})
	return compared && !behind
}

// oldCopyMessage describes the first folder that is still an old copy, or returns "". Before the
// first view, the node cannot know whether it is the only manager.
func (e *Engine) oldCopyMessage(role roleState) string {
	for _, f := range e.folders {
		if role.active == "" || role.alone || !f.isOldCopy() {
			continue
		}
		advice := "Keep file-sync running on another manager"
		if role.active == e.opts.Name {
			advice = "Stop the application, or its writes replace newer files. Start another manager, if none runs. " +
				"Those that run may lack the newer files too"
		}
		return fmt.Sprintf("the folder %s is an old copy, and has not caught up with another manager yet. %s. "+
			"If you have the right disk, mount it. If the newer files will not return, accept the old files: delete %s on %s",
			f.Name, advice, f.oldCopyFile(), e.opts.Name)
	}
	return ""
}

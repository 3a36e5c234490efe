package filesync

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node/statefile"
)

// maxStrays bounds both the search for strays, which runs every second, and their list.
const maxStrays = 1000

// stray is a file that the application wrote while the folder's marker was missing. Nothing syncs
// it, and the right disk hides it. So the node lists it in a file until the folder has it.
type stray struct {
	Name    cluster.FilePath `json:"name"` // relative to the folder
	ModTime int64            `json:"mtime"`
}

// straySearch is what the last search has found, and on which disk.
type straySearch struct {
	root  tree.ID
	found []stray
}

func (f *folder) straysFile() string {
	return f.engine.stateDir.path("folders", f.ID+".strays")
}

// hasArrived reports whether the folder has a stray. A later file of that name, or its deletion,
// proves nothing: the application may have written the same name on both disks, as with a log.
func (f *folder) hasArrived(s stray) bool {
	e := f.entry(string(s.Name))
	return e.State == replica.Present && e.ModTime == s.ModTime
}

// noteStrays searches a folder that lacks this node's marker, if the application may write to it.
func (s *session) noteStrays() {
	phase := s.terms.phase(s.engine.opts.Term())
	if phase == termClosed {
		return
	}
	root, err := tree.OpenExactly(s.Path)
	if err != nil {
		return
	}
	defer root.Close()
	info, err := root.Stat(".")
	if err != nil {
		return
	}
	since := s.terms.get().Since - int64(clockTick) // when the right disk was last scanned
	if err := s.checkMarker(root); errors.Is(err, errOtherNode) {
		since = max(since, s.markerTime().Add(clockTick).UnixNano()) // that node wrote the earlier files
	} else if !tree.IsMissing(err) {
		return
	}
	// The application may have removed some. After a hand-over, an operator has moved them aside.
	var outdated []stray
	if s.lastSearch.root == info.ID && phase >= termMinority {
		outdated = s.lastSearch.found
	}
	s.lastSearch = straySearch{info.ID, s.findStrays(root, since)}
	s.updateStrays(outdated, s.lastSearch.found)
}

// findStrays returns the files that have changed since a time, in Unix nanoseconds.
func (s *session) findStrays(root *tree.Dir, since int64) (found []stray) {
	names := []string{"."}
	for i := 0; i < len(names); i++ {
		switch info, stamp, _ := s.stat(root, names[i]); {
		case stamp == 0:
		case info.Mode.IsDir():
			bases, _ := root.List(names[i])
			for _, base := range bases[:min(len(bases), maxStrays-len(names))] {
				names = append(names, path.Join(names[i], base))
			}
		case path.Base(names[i]) == s.ID && strings.Count(names[i], "/") == 1:
			// The marker, in a directory that somebody has renamed. It would never arrive.
		case info.Mode.IsRegular() && info.Changed.UnixNano() >= since:
			found = append(found, stray{Name: cluster.FilePath(names[i]), ModTime: clampedUnixNano(info.ModTime)})
		}
	}
	return found
}

// updateStrays removes and adds strays in the list. It also removes those that have arrived.
func (f *folder) updateStrays(remove, add []stray) {
	old, _ := statefile.Read[[]stray](f.straysFile()) // the operator may have deleted it
	dropped := map[cluster.FilePath]bool{}
	for _, s := range slices.Concat(remove, add) {
		dropped[s.Name] = true
	}
	list := slices.DeleteFunc(slices.Clone(old), func(s stray) bool { return dropped[s.Name] })
	list = slices.DeleteFunc(append(list, add...), f.hasArrived)
	var err error
	switch list = list[:min(len(list), maxStrays)]; {
	case slices.Equal(list, old):
	case len(list) == 0:
		err = f.engine.stateDir.remove(f.straysFile())
	default:
		err = f.engine.stateDir.write(statefile.Write, f.straysFile(), list)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.engine.opts.Logger.Warn("cannot list the files on the wrong disk", "folder", f.Name, "error", err)
	}
}

// strayConditions asks the operator to copy the strays, if there are any.
func (f *folder) strayConditions() []condition {
	list, _ := statefile.Read[[]stray](f.straysFile())
	if len(list) == 0 {
		return nil
	}
	return []condition{{key: "strays " + f.ID, message: fmt.Sprintf(
		"%s lacks %s that %s wrote to the wrong disk, or while the folder's marker was missing, such as %q. "+
			"Copy such files to the active node, but overwrite none: merge those that it has too. "+
			"Then delete their list %s on %[3]s",
		f.Name, cluster.Plural(len(list), "file"), f.engine.opts.Name, list[0].Name, f.straysFile())}}
}

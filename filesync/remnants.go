package filesync

import (
	"path"
	"strings"

	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// file-sync removes no ignored name. So a directory that holds only such names stays on the disk,
// although the index does not have it. It is a remnant. A node that serves has no remnants: it
// syncs those directories like all others.

// asideMark begins the new name of a remnant whose name a file or a link has taken.
const asideMark = folders.TempPrefix + ".aside-"

// isRemnant reports whether a directory on the disk counts as missing. e is its entry.
func (s *session) isRemnant(root *tree.Dir, name string, e *replica.Entry) bool {
	return name != "." && e.State != replica.Present && !s.engine.opts.Term().Serving && s.holdsOnlyIgnored(root, name)
}

// holdsOnlyIgnored reports whether a directory is not empty, and has nothing to sync but
// directories of the same kind. It enters no ignored directory and no other file system.
func (s *session) holdsOnlyIgnored(root *tree.Dir, name string) bool {
	return s.holdsOnlyIgnoredIn(root, name, name)
}

// holdsOnlyIgnoredIn is holdsOnlyIgnored for a name that parent knows as local. It descends through
// open directories, because a scan calls it again on each level.
func (s *session) holdsOnlyIgnoredIn(parent *tree.Dir, local, name string) bool {
	info, err := parent.Stat(local)
	if err != nil || !info.Mode.IsDir() || info.ID.Device != s.rootID.Device || isTooDeep(name) {
		return false
	}
	dir, err := parent.Sub(local)
	if err != nil {
		return false
	}
	defer dir.Close()
	bases, err := dir.List(".")
	for _, base := range bases {
		child := path.Join(name, base)
		if strings.HasPrefix(base, tempMark) || s.entry(child).State == replica.Present {
			return false
		}
		_, stamp, err := s.statIn(dir, base, child)
		if err != nil || stamp != 0 && !s.holdsOnlyIgnoredIn(dir, base, child) {
			return false
		}
	}
	return err == nil && len(bases) > 0
}

// scanRemnants queues the remnants if the node serves by now.
func (s *session) scanRemnants() {
	for name := range s.remnants.Range {
		if !s.engine.opts.Term().Serving {
			return
		}
		s.small.add(name.(string), deep)
	}
}

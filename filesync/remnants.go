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
func (s *session) holdsOnlyIgnored(root *tree.Dir, dir string) bool {
	if isTooDeep(dir) {
		return false
	}
	if info, err := root.Stat(dir); err != nil || !info.Mode.IsDir() || info.ID.Device != s.rootID.Device {
		return false
	}
	bases, err := root.List(dir)
	for _, base := range bases {
		name := path.Join(dir, base)
		if strings.HasPrefix(base, tempMark) || s.entry(name).State == replica.Present {
			return false
		}
		if _, stamp, err := s.stat(root, name); err != nil || stamp != 0 && !s.holdsOnlyIgnored(root, name) {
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

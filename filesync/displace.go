package filesync

import (
	"cmp"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// displace replaces or removes the regular file that checkCurrent has seen. The application may
// have saved the file since, and no version has that content. So the file first gets a temporary
// name, and returns if it has changed.
func (j *job) displace() error {
	name, aside := j.New.Name, j.temp
	move := func() error { return j.root.Exchange(aside, name) }
	undo := move
	if aside == "" {
		aside = j.session.tempName(name)
		move = func() error { return j.root.Rename(name, aside, false) }
		undo = func() error { return j.root.Rename(aside, name, false) }
	}
	if err := move(); tree.IsMissing(err) {
		return err
	} else if err != nil { // the file system cannot exchange names, or has no room for a longer one
		return j.replace()
	}
	j.temp = aside
	defer j.removeTemp() // at once, because the next step may remove its directory
	if old, err := j.root.Stat(aside); err != nil || !old.IsUnchangedSince(j.seen) {
		return cmp.Or(undo(), err, errOutdated)
	}
	return nil
}

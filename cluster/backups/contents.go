package backups

import (
	"cmp"
	"path"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// scanTime is how long after its time any backup counts as still reading files. It also covers a
// standby that replaces a file late.
const scanTime = time.Hour

// usualLag is how long a busy standby may take to get a file. For a newer file, a late version may
// only show that lag.
const usualLag = time.Minute

// content is one state of a name, with what is known about it at the time of the restore.
type content struct {
	cluster.FileVersion
	writtenBy  time.Time // its mtime, or a ctime that is earlier
	isLater    bool      // writtenBy is after the time
	hadArrived bool      // it came between the listing before and the time

	// What the listings show.
	inBefore, inAfter bool // they have it
	byCtime           bool // a ctime shows that it had arrived, not only an mtime
	mayHaveMoved      bool // it may have had another name at the time

	// What the versions show.
	gone            bool      // a node had replaced it by the time
	goneSinceBefore bool      // it did so after the listing before
	replacedLater   time.Time // when a node first replaced it after the time; zero: none did
	predatesBefore  bool      // it is a version, and older than the content of the listing before
	wasUpdated      bool      // a node that keeps it replaced the name between that listing and the time
	mayBeLater      bool      // the listing before has it, but it seems to have replaced a file after the time
	wasMovedLater   bool      // it is also too old for a standby's lag to explain that
}

func (c *content) isReplacedLater() bool { return !c.replacedLater.IsZero() }
func (c *content) isSeenLater() bool     { return c.inAfter || c.isReplacedLater() }
func (c *content) isRuledOut() bool      { return c.gone && !c.isSeenLater() }

// spansTheTime reports whether the content is known from both before and after the time.
func (c *content) spansTheTime() bool {
	return (c.inBefore || c.hadArrived) && c.isSeenLater() && !c.gone
}

// mayBeOutdated reports whether a version may be from a node that was offline since before the
// earlier listing. That node dates it by the last change that it has missed, not by the first. An
// old file from mv or cp -p looks the same, but then the node also keeps what that file replaced.
func (c *content) mayBeOutdated() bool { return c.predatesBefore && !c.inBefore && !c.wasUpdated }

// evidence collects the contents of each name.
type evidence struct {
	at            time.Time
	before, after Listing
	known         map[cluster.FilePath][]*content
}

// contentsOf gathers the contents of each name. A content has the mode and the owner of its first
// source, unless a ctime shows that the later listing has those of the time.
func contentsOf(at time.Time, before, after Listing, versions Versions) map[cluster.FilePath][]*content {
	e := evidence{at, before, after, map[cluster.FilePath][]*content{}}
	for _, f := range before.Files {
		e.note(f).inBefore = true
	}
	e.noteAfter(versions.Folders)
	e.noteVersions(versions)
	return e.known
}

// isBetween reports whether t lies between the listing before and the time.
func (e evidence) isBetween(t time.Time) bool { return t.After(e.before.At) && !t.After(e.at) }

// note returns the content of a file, and adds it if it is new.
func (e evidence) note(f cluster.FileVersion) *content {
	i := slices.IndexFunc(e.known[f.Path], func(c *content) bool { return isSameContent(c.FileVersion, f, e.at) })
	if i < 0 {
		i = len(e.known[f.Path])
		e.known[f.Path] = append(e.known[f.Path], &content{FileVersion: f, writtenBy: f.Written})
	}
	c := e.known[f.Path][i]
	if arrived(f).Before(c.writtenBy) { // the mtime was in the future
		c.writtenBy = arrived(f)
	}
	c.isLater = c.writtenBy.After(e.at)
	return c
}

// noteAfter adds what the listing after the time shows. It needs inBefore.
func (e evidence) noteAfter(folders []cluster.FilePath) {
	later := byPath(e.after.Files)
	for _, f := range e.after.Files {
		c := e.note(f)
		c.inAfter = true
		c.hadArrived = e.isBetween(arrived(f))
		c.byCtime = c.hadArrived && !f.Changed.IsZero()
		c.mayHaveMoved = !c.inBefore && mayHaveMoved(e.at, f.Path, later, folders)
		if !f.Changed.IsZero() && !f.Changed.After(e.at) { // f has the mode and the owner of the time
			if f.Mode.IsRegular() && (c.Mode != f.Mode || !sameOwner(c.Owner, f.Owner)) {
				c.ID = f.ID // the earlier file may be a secret with the same size and mtime
			}
			c.Mode, c.Owner = f.Mode, f.Owner
		}
	}
}

// nodeFile is a name on one node.
type nodeFile struct {
	node string
	name cluster.FilePath
}

// noteVersions adds what the versions show. It must run after the listings are noted.
func (e evidence) noteVersions(versions Versions) {
	earlier, updated := byPath(e.before.Files), map[nodeFile]bool{}
	for _, v := range versions.Kept {
		if !v.Local && e.isBetween(v.Replaced) {
			updated[nodeFile{v.Node, v.Path}] = true
		}
	}
	for _, f := range versions.touchedAndReplaced(earlier, e.isBetween) {
		c := e.note(f)
		c.gone, c.goneSinceBefore = true, true
	}
	for _, v := range versions.Kept {
		switch {
		case v.Local, v.Touched: // the cluster never had it, or it has no data
		case !v.Replaced.After(e.at):
			c := e.note(v)
			c.goneSinceBefore = c.goneSinceBefore || v.Replaced.After(e.before.At)
			c.gone = c.gone || !c.inBefore || c.goneSinceBefore // otherwise it had come back
		case mayBeMissed(v, e.after):
			e.noteReplacedLater(v, earlier[v.Path], updated[nodeFile{v.Node, v.Path}])
		}
	}
}

// noteReplacedLater adds a version that was replaced after the time. listed is the file of that
// name in the listing before, or the zero value.
func (e evidence) noteReplacedLater(v, listed cluster.FileVersion, wasUpdated bool) {
	c := e.note(v)
	c.hadArrived = c.hadArrived || e.isBetween(arrived(v))
	c.predatesBefore = predates(v, listed, e.at)
	c.wasUpdated = c.wasUpdated || wasUpdated
	if !c.isReplacedLater() || v.Replaced.Before(c.replacedLater) {
		c.replacedLater = v.Replaced
	}
	if !isReplacedBy(v, listed, e.at) {
		return
	}
	if next := e.note(listed); next != c {
		next.mayBeLater, next.wasMovedLater = true, e.at.Sub(listed.Written) > usualLag
	}
}

// arrived estimates when a file got its name. mv and cp -p preserve an mtime, so a ctime is better
// where there is one.
func arrived(f cluster.FileVersion) time.Time { return cmp.Or(f.Changed, f.Written) }

// predates reports whether a version was written before a listed file got its name, and that
// file had its name by a time.
func predates(v, listed cluster.FileVersion, at time.Time) bool {
	return !listed.Mode.IsDir() && v.Written.Before(arrived(listed)) && !arrived(listed).After(at)
}

// isReplacedBy reports whether a listed file got its name after a time, and took the place of a
// version then. The two times come from different nodes, so they may differ a little.
func isReplacedBy(v, listed cluster.FileVersion, at time.Time) bool {
	return listed.Mode.IsRegular() && listed.Changed.After(at) && v.Replaced.Sub(listed.Changed) < syncTime
}

// mayHaveMoved reports whether a directory above a name may have been renamed after a time. That
// changes the ctimes of the directory and of its parent, but not those of its files. A synced
// folder itself stays in its place.
func mayHaveMoved(at time.Time, name cluster.FilePath, files map[cluster.FilePath]cluster.FileVersion, folders []cluster.FilePath) bool {
	hasChanged := func(dir string) bool { return files[cluster.FilePath(dir)].Changed.After(at) }
	for dir := path.Dir(string(name)); len(dir) > 1 && !slices.Contains(folders, cluster.FilePath(dir)); dir = path.Dir(dir) {
		if hasChanged(dir) && hasChanged(path.Dir(dir)) {
			return true
		}
	}
	return false
}

// mayBeMissed reports whether a version is from before a backup, and was replaced before that
// backup could read it. An old mtime alone proves nothing, because mv and cp -p preserve it.
func mayBeMissed(v cluster.FileVersion, backup Listing) bool {
	whileReading := v.Replaced.Before(backup.At.Add(scanTime)) || v.Replaced.Before(backup.EndedBy)
	return v.Replaced.Before(backup.At) || !v.Written.After(backup.At) && whileReading
}

// isSameContent tells links apart by their time too, because a backup lists no targets.
// The version of a link has lost its time. If it is from before at, it stands for the first link.
func isSameContent(known, f cluster.FileVersion, at time.Time) bool {
	isEarlierVersion := !f.Replaced.IsZero() && !f.Replaced.After(at)
	return known.Mode.Type() == f.Mode.Type() && identityOf(known) == identityOf(f) && !areTwoLinks(known, f) &&
		(f.Mode.IsDir() || isEarlierVersion || known.Written.Equal(f.Written))
}

// areTwoLinks reports whether two links have different targets, or are two versions on one node.
// A link can return to a former target.
func areTwoLinks(a, b cluster.FileVersion) bool {
	areVersions := !a.Replaced.IsZero() && !b.Replaced.IsZero()
	return a.Target != "" && b.Target != "" && (a.Target != b.Target || areVersions && a.Node == b.Node)
}

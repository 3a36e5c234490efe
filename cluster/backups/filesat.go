package backups

import (
	"cmp"
	"io/fs"
	"maps"
	"path"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// FilesAt returns the files at a time, and the names that are in doubt, both sorted by path. It
// gets the listings before and after that time. "The time" means at, here and in contents.go.
//
//  1. contentsOf gathers the contents that each name has had, and what is known about each.
//  2. compareContents finds the most likely content of a name.
//  3. isCertain says whether that content is proven. If not, the name is in doubt, and lastWritten
//     may choose another content.
//
// A name that is only known from later may have existed, because its mtime may be that of a change.
// In a folder, a version would show that. Without versions the name is kept, since a row may refer
// to it. Under config: it is left out: it could bring back the mistake that the restore should
// undo.
func FilesAt(at time.Time, before, after Listing, versions Versions) (files []cluster.FileVersion, inDoubt []cluster.FilePath) {
	known, touched := contentsOf(at, before, after, versions), lastTouched(at, versions.Kept)
	existed := mayHaveExisted(at, after, versions.Kept)
	maps.Copy(existed, olderDirs(at, after))
	chosen := map[cluster.FilePath]cluster.FileVersion{}
	certain := map[cluster.FilePath]cluster.FileVersion{}  // the files and links that are not in doubt
	for _, name := range slices.Sorted(maps.Keys(known)) { // a directory comes before its content
		candidates := slices.DeleteFunc(slices.Clone(known[name]), (*content).isRuledOut)
		if len(candidates) == 0 {
			continue
		}
		best := slices.MinFunc(withoutLaterCopy(candidates, before), compareContents)
		inFolder := isInFolder(name, versions.Folders)
		onlyLater := best.isLater && !best.inBefore
		if onlyLater && inFolder && versions.Reach && !existed[name] {
			continue // it was created after the time
		}
		switch {
		case best.Mode.IsDir(): // undatedDirs says which are in doubt
		case isCertain(best, candidates):
			certain[name] = best.FileVersion
		default:
			inDoubt = append(inDoubt, name)
			best = lastWritten(best, known[name], touched[name])
		}
		_, sure := certain[name]
		switch {
		case onlyLater && !inFolder: // it is under config:
		case onlyLater && isBelowFile(name, chosen): // its directory would displace that file
		case !sure && isBelowFile(name, certain): // likewise
		default:
			chosen[name] = best.FileVersion
		}
	}
	addParents(chosen, known)
	for name := range certain {
		if chosen[name].Mode.IsDir() { // a directory has displaced it
			inDoubt = append(inDoubt, name)
		}
	}
	inDoubt = append(inDoubt, undatedDirs(chosen, known)...)
	slices.Sort(inDoubt)
	return sortedByPath(chosen), slices.Compact(inDoubt)
}

// withoutLaterCopy leaves out an old file that mv or cp -p seems to have brought after the time. It
// must not win only because a version may be outdated. That version may be right: a node that was
// active when it arrived does not keep what it replaced.
func withoutLaterCopy(all []*content, before Listing) []*content {
	if !slices.ContainsFunc(all, func(c *content) bool { return c.mayBeOutdated() && !c.gone && !c.inAfter }) {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(c *content) bool {
		return c.inAfter && !c.inBefore && !c.hadArrived && !c.Written.After(before.At)
	})
}

// compareContents puts the more likely content first.
func compareContents(a, b *content) int {
	if order := cmp.Compare(a.rank(), b.rank()); order != 0 {
		return order
	}
	if a.isLater {
		return a.writtenBy.Compare(b.writtenBy)
	}
	return cmp.Or(a.replacedLater.Compare(b.replacedLater), b.writtenBy.Compare(a.writtenBy))
}

// The ranks of a content, the most likely first. A node that was offline replaces a version late,
// so its record counts less than what the listings prove, and than the record of another node.
const (
	rankListed        = iota // the listings show that it lasted from before the time until after it
	rankReplacedLater        // a version shows that it was replaced after the time
	rankPossible             // no other rank applies
	rankOutdated             // see mayBeOutdated
	rankDisputed             // it was replaced both by the time and after it
	rankLater                // it was written after the time
)

func (c *content) rank() int {
	switch {
	case c.isLater:
		return rankLater
	case c.gone && c.isReplacedLater():
		return rankDisputed
	case c.inAfter && !c.gone && (c.inBefore && !c.wasMovedLater || c.byCtime):
		return rankListed
	case c.mayBeOutdated():
		return rankOutdated
	case c.isReplacedLater():
		return rankReplacedLater
	}
	return rankPossible
}

// isCertain reports whether only the chosen content is known from both before and after the time.
func isCertain(chosen *content, all []*content) bool {
	onlyByMtime := !chosen.inBefore && !chosen.byCtime && !chosen.wasUpdated
	switch {
	case !chosen.spansTheTime(), chosen.mayHaveMoved:
		return false
	case chosen.mayBeLater, chosen.isLater && !chosen.Changed.IsZero():
		return false // the backup before may have read it after the time
	case onlyByMtime && slices.ContainsFunc(all, (*content).mayBeOutdated):
		return false // that version may be right
	}
	return !slices.ContainsFunc(all, func(c *content) bool { return c != chosen && c.spansTheTime() })
}

// lastWritten returns the last content that was written by the time, if best is from later, or is
// not known to have lasted. The version of the time may be pruned, so a replaced one can be the
// nearest. But a later content stays if it may only have been touched since the time.
func lastWritten(best *content, all []*content, touched time.Time) *content {
	if !best.Mode.IsRegular() || !best.isLater && best.isSeenLater() {
		return best
	}
	last := best
	for _, c := range all {
		if c.goneSinceBefore && c.Mode.IsRegular() && !c.isLater && (last.isLater || c.writtenBy.After(last.writtenBy)) {
			last = c
		}
	}
	if best.isLater && !touched.Before(last.writtenBy) {
		return best
	}
	return last
}

// lastTouched returns for each name the last mtime, up to a time, of a version without data.
func lastTouched(at time.Time, versions []cluster.FileVersion) map[cluster.FilePath]time.Time {
	last := map[cluster.FilePath]time.Time{}
	for _, v := range versions {
		if v.Touched && !v.Written.After(at) && v.Written.After(last[v.Path]) {
			last[v.Path] = v.Written
		}
	}
	return last
}

// mayHaveExisted returns the names whose versions cannot give their content at a time, although
// they may have had one. Such a file was only touched later, or its version of that time is pruned,
// or it is a link, whose version has no mtime. It also returns the names with an mtime that was in
// the future, because that does not tell when they arrived.
func mayHaveExisted(at time.Time, after Listing, versions []cluster.FileVersion) map[cluster.FilePath]bool {
	names, laterLinks := map[cluster.FilePath]bool{}, map[cluster.FilePath]bool{}
	for _, f := range after.Files {
		if !f.Changed.IsZero() && isFuture(f.Written, f.Changed) {
			names[f.Path] = true
		}
		if f.Mode.Type() == fs.ModeSymlink {
			laterLinks[f.Path] = true
		}
	}
	for _, v := range versions {
		// Some records of a file may be pruned, so any older one shows that it existed.
		isOlderFile := v.Mode.IsRegular() && !v.Written.After(at)
		isLink := v.Mode.Type() == fs.ModeSymlink && (v.Replaced.After(at) || laterLinks[v.Path])
		isMisdated := v.Replaced.After(at) && v.IsMisdated()
		if !v.Local && (isOlderFile || isLink || isMisdated) {
			names[v.Path] = true
		}
	}
	return names
}

// olderDirs returns the directories that existed at a time, because their parent has not changed
// since. A directory's own times tell nothing, because they move with its content.
func olderDirs(at time.Time, after Listing) map[cluster.FilePath]bool {
	unchanged, names := map[string]bool{}, map[cluster.FilePath]bool{}
	for _, f := range after.Files {
		if f.Mode.IsDir() && !f.Changed.IsZero() && !f.Changed.After(at) {
			unchanged[string(f.Path)] = true
		}
	}
	for _, f := range after.Files {
		if f.Mode.IsDir() && unchanged[path.Dir(string(f.Path))] {
			names[f.Path] = true
		}
	}
	return names
}

// undatedDirs returns the chosen directories that only versions date, and that get no file. A
// version does not tell when a directory was created. So it may be a lock from after the time, or
// an empty directory that the application needs.
func undatedDirs(chosen map[cluster.FilePath]cluster.FileVersion, known map[cluster.FilePath][]*content) (dirs []cluster.FilePath) {
	hasFile := map[string]bool{}
	for name, f := range chosen {
		for dir := path.Dir(string(name)); !f.Mode.IsDir() && !hasFile[dir]; dir = path.Dir(dir) {
			hasFile[dir] = true
		}
	}
	isDated := func(c *content) bool {
		hasVersion := c.gone || c.isReplacedLater()
		return c.Mode.IsDir() && (c.inBefore || c.inAfter && (c.hadArrived || !hasVersion))
	}
	for name, f := range chosen {
		if f.Mode.IsDir() && !hasFile[string(name)] && !slices.ContainsFunc(known[name], isDated) {
			dirs = append(dirs, name)
		}
	}
	return dirs
}

// addParents adds the directories above the chosen files. A directory displaces a file of the same
// name.
func addParents(chosen map[cluster.FilePath]cluster.FileVersion, known map[cluster.FilePath][]*content) {
	for _, name := range slices.Collect(maps.Keys(chosen)) {
		for dir := range dirsAbove(name) {
			for _, c := range known[dir] {
				if c.Mode.IsDir() {
					chosen[c.Path] = c.FileVersion
				}
			}
		}
	}
}

// WithMergedLate corrects the result of FilesAt if a backup lacks the last files of a former active
// node. Those have arrived since, with their old mtime. So it adds each present file of a folder
// that was written by the time. That file is in doubt.
//
// It replaces no content, because mv and cp -p keep an mtime too. But a name is in doubt if it had
// other content that was written between the chosen one and the time.
func WithMergedLate(at time.Time, files, present []cluster.FileVersion, versions Versions) (_ []cluster.FileVersion, inDoubt []cluster.FilePath) {
	chosen, dirs := byPath(files), map[cluster.FilePath][]*content{}
	for i, f := range slices.Concat(present, versions.Kept) {
		old, isChosen := chosen[f.Path]
		switch {
		case f.Mode.IsDir() && !isChosen:
			dirs[f.Path] = []*content{{FileVersion: f}}
		case f.Mode.IsDir() || f.Written.After(at) || !isInFolder(f.Path, versions.Folders) || isBelowFile(f.Path, chosen):
		case !isChosen && i < len(present):
			chosen[f.Path], inDoubt = f, append(inDoubt, f.Path)
		case isChosen && !old.Mode.IsDir() && old.Written.Before(f.Written):
			inDoubt = append(inDoubt, f.Path)
		}
	}
	addParents(chosen, dirs)
	return sortedByPath(chosen), inDoubt
}

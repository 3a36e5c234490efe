package backups

import (
	"iter"
	"maps"
	"path"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Listing is the files, directories and links at one time.
type Listing struct {
	At      time.Time
	Files   []cluster.FileVersion
	EndedBy time.Time // of a backup: it read no file after this time; zero: unknown
}

// HasChangedMeanwhile reports whether a directory has changed while it was being listed.
func (l Listing) HasChangedMeanwhile() bool { return slices.ContainsFunc(l.Files, l.isChangedDir) }

func (l Listing) isChangedDir(f cluster.FileVersion) bool {
	return f.Mode.IsDir() && f.Written.After(l.At)
}

// WithVanished adds to a backup the files of the previous one that may have been removed or moved
// while it ran. Their directory has changed after the backup's time. Only versions can tell more.
func WithVanished(backup, previous Listing, folders []cluster.FilePath) Listing {
	has := byPath(backup.Files)
	backup.Files = slices.Clone(backup.Files)
	for _, f := range previous.Files {
		if _, found := has[f.Path]; found {
			continue
		}
		if dir := nearestAbove(f.Path, has); backup.isChangedDir(dir) && isInFolder(dir.Path, folders) {
			backup.Files = append(backup.Files, f)
		}
	}
	return backup
}

func sortedByPath(files map[cluster.FilePath]cluster.FileVersion) (list []cluster.FileVersion) {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		list = append(list, files[name])
	}
	return list
}

// dirsAbove yields the directories above a name, the nearest first, without the root.
func dirsAbove(name cluster.FilePath) iter.Seq[cluster.FilePath] {
	return func(yield func(cluster.FilePath) bool) {
		for dir := path.Dir(string(name)); len(dir) > 1; dir = path.Dir(dir) {
			if !yield(cluster.FilePath(dir)) {
				return
			}
		}
	}
}

// nearestAbove returns the nearest of the files above a name, or the zero value.
func nearestAbove(name cluster.FilePath, files map[cluster.FilePath]cluster.FileVersion) cluster.FileVersion {
	for dir := range dirsAbove(name) {
		if f, found := files[dir]; found {
			return f
		}
	}
	return cluster.FileVersion{}
}

// isBelowFile reports whether a file or a link is chosen where name needs a directory.
func isBelowFile(name cluster.FilePath, chosen map[cluster.FilePath]cluster.FileVersion) bool {
	for dir := range dirsAbove(name) {
		if f, taken := chosen[dir]; taken && !f.Mode.IsDir() {
			return true
		}
	}
	return false
}

func isInFolder(name cluster.FilePath, folders []cluster.FilePath) bool {
	return slices.ContainsFunc(folders, func(folder cluster.FilePath) bool { return folder.Contains(name) })
}

package configsync

import (
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// keptVersions is how many previous versions of a path a node keeps.
const keptVersions = 20

// versionName is the name of a version's folder: the time in UTC at which it was replaced.
const versionName = "2006-01-02T15-04-05.000000Z"

// keep saves a previous version as plain files with their owners and modes, so that cp -a restores
// it. It returns the copy's path, or "" if there is nothing to keep.
func (p *syncedPath) keep(old files) (string, error) {
	if len(old) == 0 {
		return "", nil
	}
	// An install that fails again and again must not push out the others. But an operator may have
	// deleted the copy, to make room.
	if _, err := os.Lstat(p.keptAt); err == nil && old.equal(p.kept) {
		return p.keptAt, nil
	}
	dir := filepath.Join(p.versions, time.Now().UTC().Format(versionName))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	saved := slices.Clone(old)
	for i, f := range saved {
		if _, _, err := ids(f); err != nil { // the owner's account was deleted
			saved[i] = p.ownedByRoot(f)
		}
	}
	copied := tree{path: filepath.Join(dir, filepath.Base(p.Path))}
	if err := copied.write(nil, saved); err != nil {
		_ = os.RemoveAll(dir)
		return "", err
	}
	p.kept, p.keptAt = old, copied.path
	return copied.path, prune(p.versions)
}

func (p *syncedPath) ownedByRoot(f cluster.ConfigFile) cluster.ConfigFile {
	f.Owner, f.Group = p.tree.accounts.user(p.tree.accounts.admin), p.tree.accounts.group(uint32(os.Getegid()))
	return f
}

func isVersion(e os.DirEntry) bool {
	_, err := time.Parse(versionName, e.Name())
	return err == nil
}

// prune deletes all but the newest versions in dir.
func prune(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	entries = slices.DeleteFunc(entries, func(e os.DirEntry) bool { return !isVersion(e) })
	for _, e := range entries[:max(0, len(entries)-keptVersions)] {
		if err := os.RemoveAll(filepath.Join(dir, e.Name())); err != nil {
			return err
		}
	}
	return flush(dir)
}

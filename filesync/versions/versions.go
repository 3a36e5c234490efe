// Package versions keeps what syncing replaces or removes in a folder, so that it can be restored.
// A version of NAME is the plain file ORIGIN/NAME~TIME, with its owner, mode and time. TIME is when
// this node kept it. The suffix +SECONDS, such as +1.250, says how long before that the active node
// had replaced it.
package versions

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// The origins of a version.
const (
	Replaced = "replaced" // the cluster had it; Prune removes it in time
	Local    = "local"    // only this node had it; Prune limits its number, but not its age
	Touched  = "touched"  // an empty file with the time that a file had before; pruned like Replaced
)

const (
	timeFormat = "20060102-150405.000000000" // in UTC
	maxBase    = 255 - len("~"+timeFormat+"+9223372036")
	partial    = ".partial-"
)

// Store holds the versions of one folder. It is safe for concurrent use.
type Store struct {
	Dir       string
	Trusted   string // a directory above Dir; below it, no link is followed
	Ownership bool   // the process may give files to other users

	pruning sync.RWMutex
}

// Version is one kept file, directory or symbolic link.
type Version struct {
	ID     string // its name in the store
	Name   string // its name in the folder
	Origin string
	Kept   time.Time
	Delay  time.Duration // how long before Kept the active node had replaced it
	tree.Info
}

// id returns the name of a version. A file whose name leaves no room for the time becomes
// NAME/~TIME.
func id(origin, name string, at time.Time) string {
	if len(path.Base(name)) > maxBase {
		name += "/"
	}
	return origin + "/" + name + "~" + at.UTC().Format(timeFormat)
}

func parse(id string) (v Version, ok bool) {
	origin, rest, _ := strings.Cut(id, "/")
	i := strings.LastIndexByte(rest, '~')
	if i < 0 {
		return v, false
	}
	kept, suffix, _ := strings.Cut(rest[i+1:], "+")
	at, timeErr := time.Parse(timeFormat, kept)
	delay, err := time.ParseDuration(cmp.Or(suffix, "0") + "s")
	return Version{ID: id, Name: path.Clean(rest[:i]), Origin: origin, Kept: at, Delay: delay}, timeErr == nil && err == nil
}

// Keep copies a name out of the folder and returns the ID of the copy. The copy is durable only
// after Sync. It copies instead of moving, because the name must never be missing in the folder.
// For the origin Touched it leaves out the data. replaced is when the active node replaced the
// content; zero means now.
func (s *Store) Keep(folder *tree.Dir, name, origin string, replaced time.Time) (string, error) {
	s.pruning.RLock()
	defer s.pruning.RUnlock()
	now := time.Now()
	to := id(origin, name, now)
	if delay := now.Sub(replaced); !replaced.IsZero() && delay >= time.Millisecond {
		to += fmt.Sprintf("+%.10s", fmt.Sprintf("%d.%03d", delay/time.Second, delay.Milliseconds()%1000)) // see maxBase
	}
	if err := s.copy(folder, name, to, origin != Touched); err != nil {
		return "", fmt.Errorf("keep the previous version: %w", err)
	}
	return to, nil
}

func (s *Store) copy(folder *tree.Dir, name, to string, withData bool) error {
	info, err := folder.Stat(name)
	if err != nil {
		return err
	}
	fill := func(*os.File) error { return nil }
	if withData && info.Mode.IsRegular() {
		// A rename may give the name to another file at any time. So the owner, the mode and the
		// data must all come from one descriptor.
		from, err := folder.Read(name)
		if err != nil {
			return err
		}
		defer from.Close()
		if info, err = tree.StatFile(from); err != nil {
			return err
		}
		if !info.Mode.IsRegular() {
			return tree.ErrReplaced
		}
		fill = func(f *os.File) error { return tree.Copy(f, from) }
	} else {
		info.Allocated = 0
	}
	if !s.Ownership {
		info.UID, info.GID = -1, -1
	}
	store, err := s.open()
	if err != nil {
		return err
	}
	defer store.Close()
	if err := store.CheckRoom(info.Allocated); err != nil {
		return err
	}
	if err := store.MkdirAll(path.Dir(to), 0o700); err != nil {
		return err
	}
	temp := path.Join(path.Dir(to), partial+rand.Text())
	err = store.Create(temp, info.Meta, fill)
	if err == nil {
		err = store.Rename(temp, to, false)
	}
	if err != nil {
		_ = store.Remove(temp) // or Prune does
	}
	return err
}

func (s *Store) open() (*tree.Dir, error) { return tree.OpenBelow(s.Trusted, s.Dir, 0o700) }

// Sync makes versions durable.
func (s *Store) Sync(ids ...string) error {
	if len(ids) == 0 {
		return nil
	}
	names := map[string]bool{".": true}
	for _, id := range ids {
		for ; !names[id]; id = path.Dir(id) {
			names[id] = true
		}
	}
	store, err := s.open()
	if err != nil {
		return err
	}
	defer store.Close()
	return store.Sync(names)
}

// Discard removes versions of files that have stayed in the folder after all. A restore would take
// those files for replaced. After an error, the versions stay until Prune removes them.
func (s *Store) Discard(ids ...string) {
	if store, err := s.open(); err == nil {
		defer store.Close()
		for _, id := range ids {
			_ = store.Remove(id)
		}
	}
}

// Read opens the data of a version.
func (s *Store) Read(id string) (*os.File, error) {
	store, err := s.open()
	if err != nil {
		return nil, err
	}
	defer store.Close()
	return store.Read(id)
}

// List returns the versions of the names that match, oldest first.
func (s *Store) List(match func(name string) bool) (list []Version, err error) {
	store, err := s.open()
	if err != nil {
		return nil, err
	}
	defer store.Close()
	err = walk(store, ".", func(id string, hasEntries bool) (err error) {
		v, ok := parse(id)
		if !ok || hasEntries || !match(v.Name) {
			return nil
		}
		if v.Info, err = store.Stat(id); tree.IsMissing(err) {
			return nil // pruned meanwhile
		}
		list = append(list, v)
		return err
	})
	slices.SortFunc(list, func(a, b Version) int { return a.Kept.Compare(b.Kept) })
	return list, err
}

// walk visits everything in the store, files before their directory. A directory with entries is
// never a version, whatever name the application has given it.
func walk(store *tree.Dir, dir string, visit func(id string, hasEntries bool) error) error {
	entries, err := readDir(store, dir)
	if tree.IsMissing(err) {
		return nil
	}
	errs := []error{err}
	for _, e := range entries {
		if id := path.Join(dir, e.Name()); e.IsDir() {
			errs = append(errs, walk(store, id, visit))
		} else {
			errs = append(errs, visit(id, false))
		}
	}
	if dir != "." {
		errs = append(errs, visit(dir, len(entries) > 0))
	}
	return errors.Join(errs...)
}

// readDir is os.ReadDir for a path of any length. It does not sort.
func readDir(store *tree.Dir, dir string) ([]fs.DirEntry, error) {
	f, err := store.Read(dir)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return f.ReadDir(0)
}

// Prune removes the versions that were kept before a time, except local ones, and of each name and
// origin all but count. It also removes empty directories, and copies that a crash has interrupted.
func (s *Store) Prune(before time.Time, count int) error {
	store, err := s.open()
	if err != nil {
		return err
	}
	defer store.Close()
	byName, used := map[string][]Version{}, map[string]bool{}
	err = walk(store, ".", func(id string, hadEntries bool) error {
		switch v, isVersion := parse(id); {
		case used[id], isVersion && v.Origin != Replaced && v.Origin != Touched && v.Origin != Local:
		case !isVersion, hadEntries:
			s.removeLeftover(store, id)
			return nil
		case v.Kept.Before(before) && v.Origin != Local:
			return store.Remove(id)
		default:
			key := path.Join(v.Origin, v.Name) // touches must not push out data
			byName[key] = append(byName[key], v)
		}
		used[path.Dir(id)] = true
		return nil
	})
	for _, list := range byName {
		if len(list) <= count {
			continue
		}
		slices.SortFunc(list, func(a, b Version) int { return b.Kept.Compare(a.Kept) })
		for i := range list {
			list[i].Info, _ = store.Stat(list[i].ID) // lifetime copes without an mtime
		}
		for _, v := range surplus(list, count) {
			err = errors.Join(err, store.Remove(v.ID))
		}
	}
	return err
}

// surplus chooses which versions of one name go, given the newest first. The newest and the oldest
// stay. Next come those that were current more than twice as long as every later one, so that the
// parts of a slow overwrite cannot push out the content before them. The other places go to those
// that follow the longest gaps, which spreads them over time.
func surplus(list []Version, count int) []Version {
	if len(list) <= max(count, 2) {
		return nil
	}
	middle, rank := list[1:len(list)-1], map[string]time.Duration{}
	longest := list[0].lifetime(list[1])
	for i, v := range middle {
		lifetime := v.lifetime(list[i+2])
		rank[v.ID] = v.Kept.Sub(list[i+2].Kept)
		if lifetime > 2*longest {
			rank[v.ID] = math.MaxInt64
		}
		longest = max(longest, lifetime)
	}
	slices.SortStableFunc(middle, func(a, b Version) int { return cmp.Compare(rank[b.ID], rank[a.ID]) })
	return middle[max(count-2, 0):]
}

// lifetime estimates how long a version was current. The gap to the previous version is only an
// upper limit, because it grows with each prune. The mtime is exact, unless a program has set it.
func (v Version) lifetime(previous Version) time.Duration {
	gap, age := v.Kept.Sub(previous.Kept), v.Kept.Sub(v.ModTime)
	if age < -time.Minute { // more than the clocks of two nodes differ
		return gap
	}
	return min(gap, max(age, 0))
}

// removeLeftover removes an empty directory or a partial copy, unless Keep may be using it.
func (s *Store) removeLeftover(store *tree.Dir, id string) {
	info, err := store.Stat(id)
	if err == nil && (info.Mode.IsDir() || strings.HasPrefix(path.Base(id), partial)) && s.pruning.TryLock() {
		defer s.pruning.Unlock()
		_ = store.Remove(id) // fails if a version has arrived in it
	}
}

package backups

import (
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// BaseBackup is a backup of the database.
type BaseBackup struct {
	ID     string       `json:"id"`
	Full   bool         `json:"full"` // otherwise it holds the changes since the last full one
	Began  time.Time    `json:"began"`
	Ended  time.Time    `json:"ended"` // the earliest time that it can restore
	Start  wal.LSN      `json:"start"`
	Stop   wal.Position `json:"stop"`
	Size   int64        `json:"size"`   // of the database
	Stored int64        `json:"stored"` // bytes that it added to the repository
	Node   string       `json:"node"`
}

// fullEvery is how often a base backup is a full one.
const fullEvery = 7 * 24 * time.Hour

// NeedsFull reports whether a run must take a full backup. After a request, a failed drill or a
// failed verification it must, because the last full one may be damaged.
func NeedsFull(all []BaseBackup, run Run, s State, v cluster.View, now time.Time) bool {
	drill := s.Runs[Drill]
	return run.IsRequested() || !slices.ContainsFunc(all, func(b BaseBackup) bool {
		isSuspect := drill.Error != "" && b.Began.Before(drill.Ended) || b.Began.Before(s.VerifyFailed) && !isFuture(s.VerifyFailed, now)
		return b.Full && !isSuspect && now.Sub(b.Began) < fullEvery-time.Hour && !v.IsUndone(b.Stop.Timeline)
	})
}

// FileBackup is a backup of the folders and the configuration.
type FileBackup struct {
	ID      string    `json:"id"`
	At      time.Time `json:"at"` // it has every file that was written before this time
	Node    string    `json:"node"`
	Cluster string    `json:"cluster"`

	Users  map[int]string `json:"-"` // the names of the files' owners on Node
	Groups map[int]string `json:"-"`
}

// ErrNoBackup means that no backup can restore the requested time.
var ErrNoBackup = errors.New("there is no backup for that time")

// ErrWrongKey means that the key does not decrypt the repository.
var ErrWrongKey = errors.New("the key in backup.key_file does not open the repository")

// BaseFor returns the newest of the sorted backups from which recovery reaches a time on a branch.
func BaseFor(all []BaseBackup, b Branch, at time.Time) (BaseBackup, error) {
	for _, base := range slices.Backward(all) {
		if !base.Ended.After(at) && b.History.Contains(b.Timeline, base.Stop) {
			return base, nil
		}
	}
	switch {
	case len(all) == 0:
		return BaseBackup{}, fmt.Errorf("%w: the repository has no backup of the database", ErrNoBackup)
	case all[0].Ended.After(at):
		return BaseBackup{}, fmt.Errorf("%w: the earliest time is %s", ErrNoBackup, all[0].Ended.In(at.Location()).Format(time.DateTime))
	}
	return BaseBackup{}, fmt.Errorf("%w: a restore or a partition has undone the backups before it", ErrNoBackup)
}

// Around returns the last of the sorted backups up to a time, and the first one from that time on.
// A backup that does not exist has no ID.
func Around(all []FileBackup, at time.Time) (before, after FileBackup) {
	for _, b := range all {
		if !b.At.After(at) {
			before = b
		}
		if !b.At.Before(at) && after.ID == "" {
			after = b
		}
	}
	return before, after
}

// WithoutFuture drops the sorted backups that a wrong clock has dated in the future. If that is all
// of them, the reader's clock may be the wrong one, and it drops none.
func WithoutFuture(all []FileBackup, now time.Time) []FileBackup {
	if first := slices.IndexFunc(all, func(b FileBackup) bool { return isFuture(b.At, now) }); first > 0 {
		return all[:first]
	}
	return all
}

// Expired returns the sorted backups of files that no restore from oldest on needs.
func Expired(all []FileBackup, oldest time.Time) []FileBackup {
	needed, _ := Around(all, oldest)
	return all[:max(0, slices.IndexFunc(all, func(b FileBackup) bool { return b.ID == needed.ID }))]
}

// Listing is the files, directories and links at one time.
type Listing struct {
	At    time.Time
	Files []cluster.FileVersion
}

// HasVersions reports whether file-sync still keeps what was replaced since a time. Only a standby
// keeps versions.
func HasVersions(v cluster.View, since, now time.Time) bool {
	return len(v.Managers()) > 1 && now.Sub(since) < cluster.KeepVersionsFor
}

// scanTime is how long after its time a backup may still be reading files.
const scanTime = time.Hour

// FilesAt returns the files at a time, sorted by path. It gets the listings before and after that
// time, the versions that file-sync has kept, and the folders of which it has none. In doubt it
// includes a file: one too many does less harm than a row whose file is missing.
func FilesAt(at time.Time, before, after Listing, versions []cluster.FileVersion, unversioned []cluster.FilePath) []cluster.FileVersion {
	chosen, dirs := map[cluster.FilePath]cluster.FileVersion{}, map[cluster.FilePath]cluster.FileVersion{}
	offer := func(f cluster.FileVersion, existed bool) {
		if _, known := dirs[f.Path]; f.Mode.IsDir() && !known {
			dirs[f.Path] = f
		}
		if old, taken := chosen[f.Path]; existed && (!taken || isCloser(f, old, at)) {
			chosen[f.Path] = f
		}
	}

	replaced := replacedBetween(before.At, after.At.Add(scanTime), versions)
	for _, f := range before.Files {
		v, gone := replaced[identityOf(f)]
		offer(f, !gone || v.Replaced.After(at))
	}
	next := nextReplaced(at, replaced, versions)
	hasArrived := func(f cluster.FileVersion) bool {
		return !f.Written.After(at) && !arrivedLater(f, next[f.Path], before.At, at)
	}
	for _, f := range after.Files {
		offer(f, hasArrived(f))
	}
	for _, v := range replaced {
		offer(v, v.Mode.IsRegular() && v.Replaced.After(at) && hasArrived(v))
	}

	// An mtime after at does not prove that a file was created after at.
	touched := touchedSince(at, chosen, versions)
	later := firstAfter(at, after, replaced)
	for _, name := range slices.Sorted(maps.Keys(later)) {
		_, taken := chosen[name]
		isUnknown := !taken && slices.ContainsFunc(unversioned, func(folder cluster.FilePath) bool { return folder.Contains(name) })
		if (touched[name] || isUnknown) && !isBelowFile(name, chosen) {
			chosen[name] = later[name]
		}
	}
	return withParents(chosen, dirs)
}

// replacedBetween returns the versions that the cluster replaced in a span of time. A node that was
// offline replaces a version late, so the earliest replacement counts.
func replacedBetween(from, to time.Time, versions []cluster.FileVersion) map[identity]cluster.FileVersion {
	replaced := map[identity]cluster.FileVersion{}
	for _, v := range versions {
		counts := v.Replaced.After(from) && v.Replaced.Before(to) && !v.Local && !v.Touched
		if old, seen := replaced[identityOf(v)]; counts && (!seen || v.Replaced.Before(old.Replaced)) {
			replaced[identityOf(v)] = v
		}
	}
	return replaced
}

// touchedSince returns the files whose content of a time now has a later mtime, and is not chosen.
// Some records of a file may be pruned, so any older one shows that the file existed.
func touchedSince(at time.Time, chosen map[cluster.FilePath]cluster.FileVersion, versions []cluster.FileVersion) map[cluster.FilePath]bool {
	touched := map[cluster.FilePath]bool{}
	for _, v := range versions {
		old, taken := chosen[v.Path]
		if v.Touched && !v.Written.After(at) && (!taken || v.Replaced.After(at) && v.Written.After(old.Written)) {
			touched[v.Path] = true
		}
	}
	return touched
}

// firstAfter returns the first known content of each file and link after a time.
func firstAfter(at time.Time, after Listing, replaced map[identity]cluster.FileVersion) map[cluster.FilePath]cluster.FileVersion {
	first := byPath(after.Files)
	maps.DeleteFunc(first, func(_ cluster.FilePath, f cluster.FileVersion) bool { return f.Mode.IsDir() })
	for _, v := range replaced {
		old := first[v.Path].Replaced // zero in a listing
		if v.Mode.IsRegular() && v.Replaced.After(at) && (old.IsZero() || v.Replaced.Before(old)) {
			first[v.Path] = v
		}
	}
	return first
}

// isBelowFile reports whether a file or a link is chosen where name needs a directory.
func isBelowFile(name cluster.FilePath, chosen map[cluster.FilePath]cluster.FileVersion) bool {
	for dir := path.Dir(string(name)); len(dir) > 1; dir = path.Dir(dir) {
		if f, taken := chosen[cluster.FilePath(dir)]; taken && !f.Mode.IsDir() {
			return true
		}
	}
	return false
}

// nextReplaced returns for each file the version that was replaced first after a time. It leaves
// out a version that any node had replaced by then.
func nextReplaced(at time.Time, replaced map[identity]cluster.FileVersion, all []cluster.FileVersion) map[cluster.FilePath]cluster.FileVersion {
	gone := map[identity]bool{}
	for _, v := range all {
		if !v.Local && !v.Touched && !v.Replaced.After(at) {
			gone[identityOf(v)] = true
		}
	}
	next := map[cluster.FilePath]cluster.FileVersion{}
	for id, v := range replaced {
		old, seen := next[v.Path]
		if v.Mode.IsRegular() && !gone[id] && !v.Written.After(at) && (!seen || v.Replaced.Before(old.Replaced)) {
			next[v.Path] = v
		}
	}
	return next
}

// syncTime is how long a change may take to reach a standby that is online.
const syncTime = 2 * time.Minute

// arrivedLater reports whether f took the place of the version v only after at, although its mtime
// is earlier. mv and cp -p preserve an mtime. Then it is older than a backup that lacks f, or much
// older than the replacement. A standby that was offline looks like the latter, unless the ctime
// tells otherwise.
func arrivedLater(f, v cluster.FileVersion, backup, at time.Time) bool {
	if v.Path == "" || identityOf(f) == identityOf(v) {
		return false
	}
	wasInPlace := !f.Changed.IsZero() && !f.Changed.After(at)
	return f.Written.Before(backup) || v.Replaced.Sub(f.Written) > syncTime && !wasInPlace
}

// isCloser reports whether f, which was written up to a time, is more likely than old to be the
// file of that time. Nothing tells when a mode or an owner changed, so with equal content it is
// not.
func isCloser(f, old cluster.FileVersion, at time.Time) bool {
	return !(f.Mode.IsDir() && old.Mode.IsDir()) && (f.Written.After(old.Written) || old.Written.After(at))
}

// identity tells the versions of a file apart. Directories and links have only one.
type identity struct {
	path          cluster.FilePath
	size, written int64
}

func identityOf(f cluster.FileVersion) identity {
	if !f.Mode.IsRegular() {
		return identity{path: f.Path, size: -1}
	}
	return identity{f.Path, f.Size, f.Written.UnixNano()}
}

// withParents sorts the chosen files, and adds the directories above them. A directory displaces a
// file of the same name.
func withParents(chosen, dirs map[cluster.FilePath]cluster.FileVersion) (list []cluster.FileVersion) {
	for _, name := range slices.Collect(maps.Keys(chosen)) {
		for dir := path.Dir(string(name)); len(dir) > 1; dir = path.Dir(dir) {
			if known, ok := dirs[cluster.FilePath(dir)]; ok && !chosen[known.Path].Mode.IsDir() {
				chosen[known.Path] = known
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(chosen)) {
		list = append(list, chosen[name])
	}
	return list
}

// Changes is what turns one set of files into another.
type Changes struct {
	Remove  []cluster.FileVersion // as they are now; the content of a directory comes before it
	Replace []cluster.FileVersion // the present state of those in Write that exist
	Write   []cluster.FileVersion // as they should be; a directory comes before its content
}

// Diff compares two lists that are sorted by path. Files are equal if their size, time, mode and
// owner are. A name that changes its type is removed and then written.
func Diff(now, wanted []cluster.FileVersion) (c Changes) {
	has, wants := byPath(now), byPath(wanted)
	for _, f := range slices.Backward(now) {
		if w, ok := wants[f.Path]; !ok || w.Mode.Type() != f.Mode.Type() {
			c.Remove = append(c.Remove, f)
		}
	}
	for _, w := range wanted {
		f, ok := has[w.Path]
		if ok && identityOf(f) == identityOf(w) && f.Mode == w.Mode && f.Target == w.Target && sameOwner(f.Owner, w.Owner) {
			continue
		}
		if c.Write = append(c.Write, w); ok && f.Mode.Type() == w.Mode.Type() {
			c.Replace = append(c.Replace, f)
		}
	}
	return c
}

func byPath(files []cluster.FileVersion) map[cluster.FilePath]cluster.FileVersion {
	all := make(map[cluster.FilePath]cluster.FileVersion, len(files))
	for _, f := range files {
		all[f.Path] = f
	}
	return all
}

// sameOwner compares names where both have them, because numbers differ between hosts.
func sameOwner(a, b *cluster.FileOwner) bool {
	return a == nil || b == nil ||
		(a.User == b.User && a.User != "" || a.UID == b.UID && (a.User == "" || b.User == "")) &&
			(a.Group == b.Group && a.Group != "" || a.GID == b.GID && (a.Group == "" || b.Group == ""))
}

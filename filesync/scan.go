package filesync

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// scan compares names on disk with the index, and records the differences. Several scans and the
// installation of files run at the same time: a scan holds no lock while it reads and hashes.
type scan struct {
	*session
	hashLarge bool // otherwise it leaves large files to their own queue
	downtime  downtime

	root     *tree.Dir
	batch    []finding
	bytes    int64
	again    map[string]scanFlags // names whose entry changed under the scan
	retries  map[string]int       // how often a file changed under the scan
	forLarge map[string]scanFlags // names for the queue of large files
	written  []string             // see wasWritten
}

// finding is a name that differs from its entry.
type finding struct {
	name    string
	old     *replica.Entry // read before the disk was
	stamp   uint64         // zero: the name is gone
	ignored bool           // it counts as gone, because an ignore pattern matches it now
	flags   scanFlags      // rehash, or none
	content replica.Content
	unknown replica.UnknownNames // of the content's owner
	info    tree.Info
	arrived int64 // see arrivedBy

	overSuccessor bool // old came from another node after this node's term, or in a minority
	overdue       bool // see isOverdue
}

// isOverdue reports whether the change came too late to replace the old version. An overdue version
// needs no protection. It may be only the first half of this write.
func (f finding) isOverdue(t *terms) bool {
	changed := f.info.Changed
	if f.stamp == 0 {
		changed = time.Now() // a removal leaves no time
	}
	return t.isOverdue(changed) && !t.isOverdue(time.Unix(0, f.old.Written))
}

// isLarge reports whether the file is large, or takes the place of a large one. That one may have
// been renamed, and peers must not learn of its replacement before they learn of its new name.
func (f finding) isLarge() bool {
	return f.info.Size >= largeFile || f.old.Size >= largeFile && f.old.Inode != f.info.ID.Inode
}

// errOtherFileSystem refuses a mount point, because its unmounting would look like a removal.
var errOtherFileSystem = errors.New("it is another file system; mount it elsewhere as a folder of its own, or ignore it")

// errChanged means that a file has shrunk, or is no regular file any more, since the scan found it.
var errChanged = errors.New("it changed while it was being read")

// maxFileSize is the limit of ext4. Other file systems let any user create a sparse file of
// exabytes. The list of its blocks would not fit in memory.
const maxFileSize = 16 << 40

// maxDepth limits the elements of a name. Package tree opens each of them for every operation, so a
// chain of thousands of directories would keep the scan from all other files for many minutes.
const maxDepth = 256

var errTooDeep = fmt.Errorf("it is more than %d levels deep", maxDepth)

func isTooDeep(name string) bool { return strings.Count(name, "/") >= maxDepth }

// maxRetries is how often one scan returns to a file after errChanged. A wait does not cover the
// next scan. But a file that shrinks all the time must not keep this one from ending.
const maxRetries = 3

// clockTick is the longest time for which the kernel gives all writes the same ctime.
const clockTick = 10 * time.Millisecond

// stampOf sums up what changes when a file changes. It is never zero.
func stampOf(info tree.Info) uint64 {
	fields := [6]int64{int64(info.Mode), int64(info.UID), int64(info.GID), info.Size}
	if !info.Mode.IsDir() {
		fields[4], fields[5] = info.Changed.UnixNano(), int64(info.ID.Inode)
	}
	h := fnv.New64a()
	_ = binary.Write(h, binary.LittleEndian, fields[:])
	_, _ = io.WriteString(h, info.Target) // a new link can get the inode and the ctime of the old one
	return h.Sum64() | 1
}

// stat describes a name. The stamp is zero if there is nothing to sync under that name.
func (f *folder) stat(root *tree.Dir, name string) (info tree.Info, stamp uint64, err error) {
	return f.statIn(root, name, name)
}

// statIn is stat for a name that dir knows as local.
func (f *folder) statIn(dir *tree.Dir, local, name string) (info tree.Info, stamp uint64, err error) {
	if f.patterns.Ignores(name, true) { // it may be a mount that fails or hangs
		return tree.Info{}, 0, nil
	}
	switch info, err = dir.Stat(local); {
	case tree.IsMissing(err):
		return tree.Info{}, 0, nil
	case err != nil, info.IsSpecial(), !info.Mode.IsDir() && f.patterns.Ignores(name, false):
		return tree.Info{}, 0, err
	}
	return info, stampOf(info), nil
}

// scanChanges scans the small or the large files that change, until the session ends.
func (s *session) scanChanges(large bool) error {
	q, maxRest := &s.small, 50*time.Millisecond
	if large {
		q, maxRest = &s.large, 10*time.Second
	}
	return q.run(s.ctx, maxRest, func(names map[string]scanFlags) error { return s.scanQueued(names, large) })
}

// scanQueued scans names from the queue of small or of large files.
func (s *session) scanQueued(names map[string]scanFlags, large bool) error {
	// The kernel also reports the files that this node installs. They need no hashing once the index
	// has them.
	s.writing.Lock()
	next := scan{session: s, hashLarge: large}
	s.writing.Unlock()
	if large {
		defer s.unread.forget(names)
	}
	return next.run(names)
}

// rescanRegularly scans the whole folder until the session ends. The interval may change any time.
func (s *session) rescanRegularly() error {
	last := time.Now()
	return s.every(time.Second, func() error {
		s.scanRemnants()
		if time.Since(last) < s.engine.role.get().options.Duration("file_rescan_interval") {
			return nil
		}
		err := s.rescanForSilentWrites()
		last = time.Now()
		return err
	})
}

// rescan finds the changes that the kernel does not report, such as writes through a hard link.
// It returns the files that were written in place.
func (s *session) rescan() (written []string, err error) {
	if err := s.flush(s.ctx); err != nil { // or both scans would hash the same new files
		return nil, err
	}
	full := scan{session: s}
	if err := full.run(map[string]scanFlags{".": deep}); err != nil {
		return nil, err
	}
	return full.written, s.repairOwners()
}

// run scans the names. An error means that the whole folder fails; errors of single names go to
// unreadable.
func (s *scan) run(names map[string]scanFlags) (err error) {
	if s.root, err = s.openRoot(); err != nil {
		return err
	}
	defer s.root.Close()
	s.forLarge, s.retries = map[string]scanFlags{}, map[string]int{}
	defer s.large.addAll(s.forLarge)
	for ; len(names) > 0; names = s.again {
		s.again = map[string]scanFlags{}
		for _, name := range slices.Sorted(maps.Keys(names)) {
			if err := s.visit(name, names[name]); err != nil {
				return err
			}
		}
		if err := s.record(); err != nil {
			return err
		}
	}
	return nil
}

func (s *scan) visit(name string, flags scanFlags) error {
	old := s.entry(name)
	info, stamp, err := s.stat(s.root, name)
	if info.Mode.IsDir() && info.ID.Device != s.rootID.Device {
		err = errOtherFileSystem
	}
	if stamp != 0 && len(name) > maxName {
		err = syscall.ENAMETOOLONG
	} else if stamp != 0 && isTooDeep(name) {
		err = errTooDeep
	}
	if err == nil && info.Mode.IsDir() && s.isRemnant(s.root, name, old) {
		s.remnants.Store(name, true)
		stamp = old.Stamp
	} else {
		s.remnants.Delete(name)
	}
	if err == nil && name != "." && (stamp != old.Stamp || flags&rehash != 0 && stamp != 0 && info.Mode.IsRegular()) {
		err = s.examine(finding{name: name, old: old, stamp: stamp, flags: flags & rehash, info: info})
	}
	var below []string
	switch isDir := info.Mode.IsDir(); {
	case err != nil:
	case isDir && (flags&deep != 0 || !old.IsDir()):
		below, err = s.list(name)
	case !isDir:
		s.with(func(r *replica.Replica) { below = r.Children(name) })
	}
	if errors.Is(err, errChanged) && s.retries[name] < maxRetries {
		s.retries[name]++
		s.again[name] |= deep | flags
		err = nil
	} else if errors.Is(err, errChanged) || tree.IsMissing(err) {
		s.small.add(name, deep|flags) // it changed just now
		err = nil
	}
	if _, unread := s.forLarge[name]; err != nil || !unread { // only reading it ends a file's error
		s.unreadable.set(name, err)
	}
	if len(s.batch) >= batchFiles || s.bytes >= batchBytes {
		if err := s.record(); err != nil {
			return err
		}
	}
	slices.Sort(below)
	for _, child := range below {
		if err := s.visit(child, deep); err != nil {
			return err
		}
	}
	return s.ctx.Err()
}

// list watches a directory, and returns the names in it that need a visit: its directories, and
// what is new, changed or gone.
func (s *scan) list(name string) ([]string, error) {
	dir, err := s.watcher.open(s.root, name)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	bases, err := dir.List(".")
	if err != nil {
		return nil, err
	}
	visit := map[string]bool{}
	s.with(func(r *replica.Replica) {
		for _, child := range r.Children(name) {
			visit[child] = true
		}
	})
	for _, base := range bases {
		switch child := path.Join(name, base); {
		case s.isLeftover(base):
			_ = dir.Remove(base) // or the next scan does
		case !s.patterns.Ignores(child, false) && hasFileStamp(dir, base, s.entry(child).Stamp):
			delete(visit, child)
		default:
			visit[child] = true
		}
	}
	return slices.Collect(maps.Keys(visit)), nil
}

// hasFileStamp reports whether a name has a stamp, and is no directory.
func hasFileStamp(dir *tree.Dir, base string, stamp uint64) bool {
	info, err := dir.Stat(base)
	return err == nil && !info.Mode.IsDir() && stampOf(info) == stamp
}

// examine reads the content of a name, and adds it to the batch if it has changed.
func (s *scan) examine(f finding) error {
	if wasWritten(f.old, f.info) {
		s.written = append(s.written, f.name)
	}
	if f.stamp == 0 || !f.info.Mode.IsRegular() {
		return s.addIfChanged(f, nil)
	}
	// A rename may give the name to another file at any time. So the size, the stamp and the data
	// must all come from one descriptor.
	file, err := s.root.Read(f.name)
	if err != nil {
		return err
	}
	defer file.Close()
	if f.info, err = tree.StatFile(file); err != nil {
		return err
	}
	if !f.info.Mode.IsRegular() {
		return errChanged
	}
	f.stamp = stampOf(f.info)
	return s.addIfChanged(f, file)
}

// addIfChanged completes a finding for the batch. file is nil unless it is about a regular file.
func (s *scan) addIfChanged(f finding, file *os.File) (err error) {
	info := f.info
	s.setModeAndOwner(&f, info.Meta)
	switch {
	case f.stamp == 0:
		f.ignored = s.patterns.Ignores(f.name, f.old.IsDir())
	case info.Mode.IsDir():
		f.content.Kind = replica.Dir
	case info.Size > maxFileSize:
		return syscall.EFBIG
	case f.isLarge() && !s.hashLarge:
		s.forLarge[f.name] |= f.flags
		s.unread.add(f.name, info)
		return nil
	case info.IsSymlink():
		f.content.Kind, f.content.Data = replica.Symlink, info.Target
	default:
		// After this pause, every write that begins changes the stamp. flagsFor covers the others.
		if age := time.Since(info.Changed); age >= 0 {
			time.Sleep(clockTick - age)
		}
		if err := s.read(&f, file); err != nil {
			return err
		}
		if f.stamp == f.old.Stamp && f.content.SameData(f.old.Content) {
			return nil
		}
	}
	if f.stamp != 0 && f.old.State == replica.Present && !f.old.SameData(f.content) {
		f.arrived = s.arrivedBy(f.name, info.Changed)
	}
	s.batch, s.bytes = append(s.batch, f), s.bytes+info.Size
	return nil
}

func (s *scan) setModeAndOwner(f *finding, file tree.Meta) {
	f.content.Mode = uint32(file.Mode & tree.Permissions)
	f.content.Owner, f.unknown = s.engine.owners.onDisk(file, f.old.Owner, f.old.Unknown)
}

// arrivedBy returns a time by which a file had its name, in Unix nanoseconds, or zero if that is
// unknown. The scan may be minutes later. The file's ctime would be too early if a directory above
// it was renamed, which changes the ctimes of that directory and of its parent.
func (s *scan) arrivedBy(name string, changed time.Time) int64 {
	by, below := changed.UnixNano(), int64(0)
	for name != "." {
		name = path.Dir(name)
		dir, err := s.root.Stat(name)
		if err != nil {
			return 0
		}
		by, below = max(by, min(below, dir.Changed.UnixNano())), dir.Changed.UnixNano()
	}
	return by
}

// record enters the batch in the index. It makes the files durable first. Otherwise a power cut
// could empty or remove them, and that would look like a change and spread to the other nodes.
func (s *scan) record() error {
	batch, touched := s.batch, map[string]bool{}
	if s.batch, s.bytes = nil, 0; len(batch) == 0 {
		return nil
	}
	for _, f := range batch {
		if !f.ignored { // or its directory may be a mount that fails or hangs
			touched[path.Dir(f.name)] = true
		}
		if f.stamp != 0 {
			touched[f.name] = true
		}
	}
	if err := errors.Join(s.syncChanges(s.root, touched), s.checkRoot(s.root)); err != nil {
		return err
	}
	term, down := s.engine.opts.Term(), s.downtime
	active := s.applyRole() // the role of an earlier term would undo this term's removals
	// Clients reach a node from its lock on. The FirstID of its last minority lasts until it opens.
	elected := term.Promoting && active == s.engine.opts.Name
	isFirstScan := down != downtime{}
	down.promoted = isFirstScan && term.ID != s.terms.get().Seen
	down.crashed = down.crashed || s.mayHaveSuccessor(term)
	err := s.decide(func(r *replica.Replica) (entries []*replica.Entry) {
		seen := map[string]bool{}
		for _, f := range batch {
			if r.Get(f.name) != f.old || seen[f.name] {
				s.again[f.name] |= f.flags
				continue
			}
			seen[f.name] = true
			f.overSuccessor = !elected && term.ID != "" && f.old.AfterTerm == firstTermID(term)
			f.overdue = term.ID == s.terms.get().Seen && f.isOverdue(s.terms)
			e := f.entry(r, authorOf(f, s.phaseOfWrites(term), down))
			e.Suspect = e.Suspect || s.downtime.origin == lostIndex && e.Unversioned()
			entries = append(entries, e)
		}
		return r.WithOldNames(replica.RemovalsFirst(entries))
	})
	for _, f := range batch { // another scan may have seen a later change before this entry existed
		if _, stamp, _ := s.stat(s.root, f.name); stamp != f.stamp {
			s.small.add(f.name, deep)
		}
		if dir := path.Dir(f.name); f.stamp != 0 && dir != "." && !s.entry(dir).IsDir() {
			s.again[dir] |= deep // it was a remnant
		}
	}
	return err
}

func (f finding) entry(r *replica.Replica, by replica.Author) *replica.Entry {
	if f.stamp == 0 {
		e := r.NotFound(f.name, by)
		if e.State == replica.Removing && e.Kind != replica.Dir {
			e.Written = time.Now().UnixNano()
		}
		return e
	}
	e := r.Found(f.name, f.content, by)
	e.Stamp, e.Inode, e.Linked, e.Unknown = f.stamp, f.info.ID.Inode, f.info.HardLinked, f.unknown
	if by != replica.Stranger && !e.Version.Equal(f.old.Version) {
		e.Written = f.info.Changed.UnixNano()
	}
	if by == replica.Application {
		e.Since = f.arrived
	}
	return e
}

package filesync

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// markerFormat stays below one sector, so a power cut cannot tear an update in place.
const markerFormat = "%016x %016x\n%016x\nnode %s\n" +
	"understudy syncs this folder only while this file exists. It tells the folder from an empty mount point, and from an old copy.\n"

// generation is the content of a marker. Number rises before the index records a change on disk,
// and the index stores it too. So every copy that lacks a recorded change has an older marker.
type generation struct {
	ID     uint64 `json:"id"` // random, so that the marker of another node never matches
	Number uint64 `json:"number"`
	// indexNumber is a Number that the index had when this generation was written. So an index with a
	// lower one has gone back.
	indexNumber uint64
	node        string // that wrote it; earlier builds wrote none
}

// includes reports whether g is o or a later generation of the same marker.
func (g generation) includes(o generation) bool { return g.ID == o.ID && g.Number >= o.Number }

func (g generation) writeTo(file *os.File) error {
	_, err := file.WriteAt(fmt.Appendf(nil, markerFormat, g.ID, g.Number, g.indexNumber, g.node), 0)
	return err
}

// readGeneration returns zero for a marker that holds no generation, such as an empty one.
func readGeneration(file *os.File) (g generation, err error) {
	text, err := io.ReadAll(io.LimitReader(file, 512))
	if n, _ := fmt.Sscanf(string(text), "%x %x\n%x\nnode %s\n", &g.ID, &g.Number, &g.indexNumber, &g.node); n < 2 { // earlier builds wrote two
		return generation{}, err
	}
	return g, err
}

// origin says how the folder on disk relates to the one that the index describes.
type origin uint8

const (
	sameFolder  origin = iota
	currentCopy        // made after the last recorded change, but perhaps incomplete
	oldCopy            // or an empty disk
	lostIndex          // the folder has been synced, but the index is new, or from a snapshot
)

func originOf(indexed, found generation, sameFile bool) origin {
	switch {
	case indexed.ID != 0 && !found.includes(indexed):
		return oldCopy
	case indexed.ID == 0 && found.Number > 0:
		return lostIndex
	case sameFile && indexed.Number < found.indexNumber:
		return lostIndex
	case sameFile:
		return sameFolder
	case indexed.ID == 0:
		return oldCopy // nothing shows how old the copy is
	}
	return currentCopy
}

// generations tracks the marker during a session. All values are zero until the session trusts the
// folder, so that an old copy stays one if its first scan is interrupted.
type generations struct {
	mu               sync.Mutex
	written, durable generation
	indexNumber      uint64 // the latest Number that the session has stored in the index
}

func (g *generations) forIndex() generation {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.durable
}

func (g *generations) noteIndexed(stored generation) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.indexNumber = stored.Number
}

func (g *generations) trust(found generation) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.written, g.durable = found, found
}

var errOldCopy = errors.New("an old copy has replaced it. The node repairs it from the other nodes; " +
	"an active node first tries to hand over")

// refuseOldCopy fails an old copy on the active node for long enough that the node hands over. The
// application builds on the old files there, and its writes would win every conflict.
func (s *session) refuseOldCopy(found generation) error {
	term, role := s.engine.opts.Term(), s.engine.role.get()
	mayHandOver := term.Serving && !term.Minority && !role.alone && !role.stays
	if !mayHandOver || s.failedFor() >= role.options.Stretch(s.engine.opts.HandOverWait) {
		return nil
	}
	indexed, err := s.index.generation()
	if err == nil && originOf(indexed, found, s.terms.get().hasMarker(s.markerFile())) == oldCopy {
		return errOldCopy
	}
	return err
}

// errOtherNode refuses the disk of another node. It may have files that no other disk has, and the
// repair of an old copy would revert them.
var errOtherNode = errors.New("its disk belongs to the node")

// isOfOtherNode reports whether a marker names another node. The marker that a folder had when it
// was new on this node does not count, so that a node can join with a copy of the files.
func (s *session) isOfOtherNode(found generation) bool {
	return found.node != "" && found.node != s.engine.opts.Name && !s.terms.get().hasMarker(s.markerFile())
}

// checkMarker fails if the marker is missing, is that of another node, or has gone back, as after
// zfs rollback.
func (s *session) checkMarker(root *tree.Dir) error {
	g := &s.generations
	g.mu.Lock() // a read during a write could see half a number
	defer g.mu.Unlock()
	found, err := s.generationIn(root)
	switch {
	case err != nil:
		return err
	case s.isOfOtherNode(found):
		return fmt.Errorf("%w %.64q", errOtherNode, found.node)
	case g.written.ID != 0 && !found.includes(g.written):
		return errOldCopy
	}
	return nil
}

// raiseMarker writes the next generation into the marker, unless the marker has gone back.
func (s *session) raiseMarker(root *tree.Dir) (generation, error) {
	g := &s.generations
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.written.ID == 0 {
		return generation{}, nil
	}
	file, err := root.Edit(s.marker())
	if err != nil {
		return generation{}, s.explain(err)
	}
	defer file.Close()
	next, err := readGeneration(file)
	if err != nil || !next.includes(g.written) {
		return generation{}, cmp.Or(err, errOldCopy)
	}
	next.Number, next.indexNumber = next.Number+1, max(next.indexNumber, g.indexNumber)
	next.node = s.engine.opts.Name
	if err := next.writeTo(file); err != nil {
		return generation{}, err
	}
	g.written = next
	return next, nil
}

// syncChanges makes changed names durable, together with a new generation. The flushes run at the
// same time, so the marker adds no step to an upload.
func (s *session) syncChanges(root *tree.Dir, names map[string]bool) error {
	if len(names) == 0 {
		return nil
	}
	raised, err := s.raiseMarker(root)
	if err != nil {
		return err
	}
	names[s.marker()] = true
	if err := root.Sync(names); err != nil {
		return err
	}
	g := &s.generations
	g.mu.Lock()
	defer g.mu.Unlock()
	g.durable.Number = max(g.durable.Number, raised.Number)
	return nil
}

// touchMarker writes to the folder's disk, by changing the marker's ctime. With refresh, it also
// renews aged times of the marker and of its directory, so that a cleanup by age spares them.
// That must wait until the first scan has ended, because that scan needs markerTime.
func (s *session) touchMarker(refresh bool) error {
	root, err := s.openRoot()
	if err != nil {
		return err
	}
	defer root.Close()
	file, err := root.Read(s.marker())
	if err != nil {
		return s.explain(err)
	}
	defer file.Close()
	_ = file.Chown(-1, -1) // some network file systems refuse it
	if refresh && s.markerHasAged() {
		_, _ = root.Touch(s.marker()), root.Touch(folders.MarkerDir) // likewise
	}
	if err := file.Sync(); err != nil {
		return s.explain(err)
	}
	return nil
}

// markerHasAged reports whether the marker needs new times. They must be rare, because they move
// markerTime, and wake every program that watches the folder.
func (f *folder) markerHasAged() bool {
	info, err := os.Lstat(path.Join(f.Path, folders.MarkerDir))
	return err == nil && time.Since(info.ModTime()).Abs() > 10*time.Minute
}

func (f *folder) marker() string { return folders.Marker(f.ID) }

func (f *folder) readMarker() (generation, error) {
	root, err := tree.OpenExactly(f.Path)
	if err != nil {
		return generation{}, err
	}
	defer root.Close()
	return f.generationIn(root)
}

func (f *folder) generationIn(root *tree.Dir) (generation, error) {
	file, err := root.Read(f.marker())
	if err != nil {
		return generation{}, err
	}
	defer file.Close()
	return readGeneration(file)
}

// createMarker creates the folder and a marker with a new ID. Number zero means that no index has
// described the folder yet.
func (f *folder) createMarker(number uint64) error {
	root, err := tree.OpenBelow("/", f.Path, 0o755)
	if err != nil {
		return f.explain(err)
	}
	defer root.Close()
	dir, temp := path.Dir(f.marker()), f.tempName(f.marker())
	err = root.Create(dir, tree.Meta{Mode: fs.ModeDir | 0o755, UID: -1, GID: -1}, nil)
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return f.explain(err)
	}
	defer root.Remove(temp) // if it was not renamed
	first := generation{ID: rand.Uint64() | 1, Number: number, node: f.engine.opts.Name}
	if err := root.Create(temp, tree.Meta{Mode: 0o644, UID: -1, GID: -1}, first.writeTo); err != nil {
		return f.explain(err)
	}
	if err := root.Rename(temp, f.marker(), true); err != nil {
		return err
	}
	return root.Sync(map[string]bool{".": true, dir: true, f.marker(): true})
}

// markerFile tells the folder from a copy of its files, but not from a snapshot of its disk. The
// inode alone would not, because two new file systems number theirs alike.
type markerFile struct {
	inode uint64
	born  int64 // in Unix nanoseconds; zero if the file system does not record it
}

// markerFile returns zero for the empty marker that explain advises to create.
func (f *folder) markerFile() (m markerFile) {
	var s unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, path.Join(f.Path, f.marker()), unix.AT_SYMLINK_NOFOLLOW, unix.STATX_BASIC_STATS|unix.STATX_BTIME, &s)
	if err != nil || s.Size == 0 {
		return m
	}
	if m.inode = s.Ino; s.Mask&unix.STATX_BTIME != 0 {
		m.born = time.Unix(s.Btime.Sec, int64(s.Btime.Nsec)).UnixNano()
	}
	return m
}

// markerTime returns when a session last recorded a change on disk, or refreshed the marker.
func (f *folder) markerTime() time.Time {
	info, err := os.Lstat(path.Join(f.Path, f.marker()))
	if err != nil {
		return time.Now()
	}
	return info.ModTime()
}

// diskFault is an error of the whole folder, such as a missing marker or a read-only disk.
type diskFault struct{ error }

func (d diskFault) Unwrap() error { return d.error }

// isShortage reports whether an error says that something is busy or used up. That damages no file.
func isShortage(err error) bool {
	var errno syscall.Errno
	return errors.As(err, &errno) && slices.Contains([]syscall.Errno{
		syscall.EAGAIN, syscall.EINTR, syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM, syscall.ENOSPC, syscall.EDQUOT,
	}, errno)
}

// explain makes an error a diskFault, unless it is a shortage, and adds the remedy.
func (f *folder) explain(err error) error {
	marker := path.Join(f.Path, f.marker())
	switch {
	case tree.IsMissing(err):
		err = fmt.Errorf("its marker %s is missing. If somebody has renamed %s, rename it back. "+
			"Otherwise first save what the application has written there meanwhile, and copy it to the active node at the end. "+
			"If the wrong file system is mounted, mount the right one. "+
			"If a cleanup or rsync --delete has deleted the marker, make it exclude %[2]s. "+
			"Then, or if the files are lost, create a new marker. That fetches the files from the other nodes, "+
			"and undoes the changes since the marker went missing, even on the active node: %[3]s", marker, folders.MarkerDir, folders.MarkerCommand(marker))
	case errors.Is(err, errOtherNode):
		err = fmt.Errorf("%w. Save what the application has written there meanwhile, and mount this node's own disk. "+
			"To keep this disk instead, first save the files that no other node has, because they can be reverted. Then run: %s",
			err, folders.ReplaceMarkerCommand(marker))
	case errors.Is(err, syscall.EROFS):
		err = fmt.Errorf("%w. Mount it writable. "+
			"Then, or if the folder is new, run: understudy install-permissions && systemctl restart understudy-file-sync", err)
	case isShortage(err):
		return err
	}
	return diskFault{err}
}

package filesync

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/wait"
)

// collectFor is how long changes are collected before they are scanned together.
const collectFor = 15 * time.Millisecond

// watcher reports the names that change in a folder. It uses inotify directly, because Engine.Wait
// needs what the libraries for it do not offer: to know that no earlier change is still on its way.
type watcher struct {
	ignores  func(name string, isDir bool) bool
	changed  func(names map[string]scanFlags)
	vanished atomic.Uint64
	watched  atomic.Uint64 // counts the directories that have got a watch

	opening sync.Mutex // see open; mu would let a hung disk block the report

	mu     sync.Mutex
	fd     int            // negative: there is no watch
	dirs   map[int]string // by watch descriptor
	err    error          // why changes may go unnoticed
	cookie uint32         // of the last rename of one of our temporary files
	buffer [64 << 10]byte
}

const watchMask = unix.IN_CREATE | unix.IN_MODIFY | unix.IN_CLOSE_WRITE | unix.IN_ATTRIB |
	unix.IN_MOVE | unix.IN_DELETE | unix.IN_EXCL_UNLINK

// newWatcher returns a watcher that watches nothing yet. The caller must run it.
func newWatcher(ignores func(name string, isDir bool) bool, changed func(names map[string]scanFlags)) *watcher {
	w := &watcher{ignores: ignores, changed: changed, dirs: map[int]string{}}
	w.fd, w.err = unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	return w
}

// open opens a directory and watches it, as one step. Otherwise a scan that has opened it before a
// rename could note the old name after the scan of the new one, and its changes would go unseen.
func (w *watcher) open(root *tree.Dir, name string) (*tree.Dir, error) {
	w.opening.Lock()
	defer w.opening.Unlock()
	dir, err := root.Sub(name)
	if err == nil {
		w.add(dir, name)
	}
	return dir, err
}

// add watches a directory, or notes its new name.
func (w *watcher) add(dir *tree.Dir, name string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if wd, err := unix.InotifyAddWatch(w.fd, dir.ProcPath(), watchMask); err == nil {
		if _, known := w.dirs[wd]; !known {
			w.watched.Add(1)
		}
		w.dirs[wd] = name
	} else if w.err == nil {
		w.err = err
	}
}

func (w *watcher) problem() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err == nil {
		return nil
	}
	return fmt.Errorf("only full scans find its changes (inotify: %w). Raise the sysctls "+
		"fs.inotify.max_user_watches and max_user_instances, and restart understudy-file-sync", w.err)
}

// run reports changes until ctx ends, and then releases the watches.
func (w *watcher) run(ctx context.Context) error {
	if w.fd < 0 {
		return nil
	}
	file := os.NewFile(uintptr(w.fd), "inotify")
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.fd = -1
		file.Close()
	}()
	defer context.AfterFunc(ctx, func() { _ = file.SetReadDeadline(time.Now()) })()
	conn, err := file.SyscallConn()
	if err != nil {
		return err
	}
	return conn.Read(func(uintptr) (done bool) { // called whenever there is something to read
		_ = wait.Sleep(ctx, collectFor)
		w.drain()
		return false
	})
}

// countVanished returns how many names were removed or renamed before the call.
func (w *watcher) countVanished() uint64 {
	w.drain()
	return w.vanished.Load()
}

// drain reports every change that was made before the call.
func (w *watcher) drain() {
	w.mu.Lock()
	defer w.mu.Unlock()
	changed := map[string]scanFlags{}
	readEvents(w.fd, w.buffer[:], func(wd int, mask, cookie uint32, base string) { w.handle(changed, wd, mask, cookie, base) })
	w.changed(changed)
}

// readEvents calls handle for each event that an inotify instance has queued.
func readEvents(fd int, buffer []byte, handle func(wd int, mask, cookie uint32, base string)) {
	const maxEvent = unix.SizeofInotifyEvent + unix.NAME_MAX + 1
	for n := len(buffer); n > len(buffer)-maxEvent; { // a read with room left has got everything
		n, _ = unix.Read(fd, buffer)
		for rest := buffer[:max(n, 0)]; len(rest) > 0; {
			field := func(i int) uint32 { return binary.NativeEndian.Uint32(rest[4*i:]) } // see inotify(7)
			end := unix.SizeofInotifyEvent + field(3)
			handle(int(field(0)), field(1), field(2), string(bytes.TrimRight(rest[unix.SizeofInotifyEvent:end], "\x00")))
			rest = rest[end:]
		}
	}
}

func (w *watcher) handle(changed map[string]scanFlags, wd int, mask, cookie uint32, base string) {
	switch dir, known := w.dirs[wd]; {
	case mask&unix.IN_Q_OVERFLOW != 0:
		w.vanished.Add(1) // the lost events may have included one
		changed["."] |= deep
	case mask&unix.IN_IGNORED != 0: // removed or unmounted; something else may be there now
		delete(w.dirs, wd)
		if known {
			changed[dir] |= deep
		}
	case mask&unix.IN_MOVED_FROM != 0 && strings.HasPrefix(base, tempMark):
		w.cookie = cookie
	case known && base != "" && !w.ignores(path.Join(dir, base), mask&unix.IN_ISDIR != 0):
		if mask&(unix.IN_MOVED_FROM|unix.IN_DELETE) != 0 {
			w.vanished.Add(1)
		}
		name := path.Join(dir, base)
		changed[name] |= flagsFor(mask)
		if mask&unix.IN_MOVED_TO != 0 && cookie != w.cookie {
			changed[name] |= rehash // with a reused inode and times in whole seconds, the stamp may be the same
		}
	}
}

// flagsFor returns how to scan a name after an event.
//
// The stamp can miss a write: the kernel sets the ctime when a write begins, and only for the first
// store to a mapped page. The events come when the write has ended, and when the file is closed and
// unmapped. The files that this node installs raise neither, because it writes them under ignored
// names.
func flagsFor(mask uint32) scanFlags {
	switch {
	case mask&(unix.IN_CREATE|unix.IN_MOVE) != 0:
		return deep
	case mask&(unix.IN_MODIFY|unix.IN_CLOSE_WRITE) != 0:
		return rehash
	}
	return 0
}

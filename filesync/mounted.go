package filesync

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// mountedAfter is how long a file must stay in use to count as mounted. A system call that is under
// way uses it only for a moment.
const mountedAfter = 2 * time.Second

// mounted finds the replaced or removed files that a container has a mount of. The sandbox hides
// other processes and their mounts. But the kernel ends the watch of a file when it frees the file,
// so one whose watch remains is still in use. It is safe for concurrent use.
type mounted struct {
	mu      sync.Mutex
	inotify int // negative: nothing is found
	files   map[int]*keptFile
	buffer  [4 << 10]byte
}

// keptFile is a file without a name that the kernel has not freed yet.
type keptFile struct {
	name    cluster.FilePath
	since   time.Time
	wasOpen bool // a program had it open, so it may have no mount
	written bool // a write through a mount is lost; nothing else lets a program open it again
}

func (m *mounted) open() {
	m.inotify, _ = unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC) // the folders' watchers report the limit
	m.files = map[int]*keptFile{}
}

func (m *mounted) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	unix.Close(m.inotify)
	m.inotify = -1
}

// closeAndWatch closes a file that has no writer, and watches it if it has no name either.
// lostWrite says that its former writer has lost a write.
func (m *mounted) closeAndWatch(file *os.File, name cluster.FilePath, lostWrite bool) {
	if tree.IsUnlinked(file) {
		isOpen := !tree.IsOnlyOpenHere(file)
		m.watch(file, &keptFile{name: name, since: time.Now(), wasOpen: isOpen, written: lostWrite && !isOpen})
	}
	file.Close() // waits for the disk, so a lock here would block the report
}

func (m *mounted) watch(file *os.File, kept *keptFile) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.drain() // or the queue could overflow between two reports
	if wd, err := unix.InotifyAddWatch(m.inotify, fmt.Sprintf("/proc/self/fd/%d", file.Fd()), unix.IN_MODIFY); err == nil {
		m.files[wd] = kept
	}
}

func (m *mounted) drain() {
	readEvents(m.inotify, m.buffer[:], func(wd int, mask, _ uint32, _ string) {
		if mask&unix.IN_MODIFY == 0 {
			delete(m.files, wd)
		} else if f := m.files[wd]; f != nil {
			f.written = true
		}
	})
}

// problem describes the oldest mount. With onlyWritten, only those count that have lost a write.
func (m *mounted) problem(onlyWritten bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.drain()
	for _, wd := range slices.Sorted(maps.Keys(m.files)) {
		if f := m.files[wd]; f.written || !onlyWritten && !f.wasOpen && time.Since(f.since) > mountedAfter {
			return fmt.Errorf("a container or a unit has a mount of %q, which file-sync has replaced or removed, so its writes are lost. "+
				"Mount the directory instead. See \"Files that a container mounts\" in docs/guides/files.md", f.name)
		}
	}
	return nil
}

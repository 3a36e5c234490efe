package filesync

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// The successor merges a late change of the former active node. Its application saves the same file
// after the last check of that step.
func TestAMergeKeepsAFileThatIsSavedInTheLastMoment(t *testing.T) {
	if !isRoot(t) {
		return
	}
	late := map[string]func(string) error{
		"changed": func(file string) error { return os.WriteFile(file, []byte("2"), 0o644) },
		"removed": os.Remove,
	}
	saves := map[string]func(string) error{
		"in place": func(file string) error { return os.WriteFile(file, []byte("3"), 0o644) },
		"by rename": func(file string) error {
			return errors.Join(os.WriteFile(file+".ignored", []byte("3"), 0o644), os.Rename(file+".ignored", file))
		},
	}
	for change, lateChange := range late {
		for how, save := range saves {
			t.Run(change+", and saved "+how, func(t *testing.T) {
				st, a, b, c := trio(t)
				a.write("doc", "1")
				a.sendTo(b)
				b.stop()
				must(t, lateChange(a.path("doc")))
				a.sendTo(c)

				st.activate("b", 2)
				duringOpen := holdOpens(t, b.path("doc"))
				b.run()
				hasKept := func() bool {
					kept, _ := filepath.Glob(filepath.Join(b.opts.StateDir, "versions/data/replaced/doc~*"))
					return len(kept) > 0
				}
				duringOpen(hasKept, func() error { return save(b.path("doc")) })
				b.sendTo(a)
				if here, there := b.read("doc"), a.read("doc"); here != "3" || there != "3" {
					t.Errorf("b has %q and a has %q, want what the active node has saved", here, there)
				}
			})
		}
	}
}

// A temporary name needs room in its directory. A removal must not, because it makes room.
func TestAMergeRemovesAFileFromAFullDisk(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	mountExt4(t, b.path("../image"), b.path("."))
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("dir/doc", "1")
	a.sendTo(b)
	b.stop()
	must(t, os.Remove(a.path("dir/doc")))
	eventually(t, "a has removed the file", func() bool { return a.engine.folders[0].entry("dir/doc").State == replica.Deleted })

	fill := func(prefix string, size int) {
		for i := 0; os.WriteFile(b.path(prefix+strconv.Itoa(i)+".ignored"), make([]byte, size), 0o644) == nil; i++ {
		}
	}
	fill("large", 1<<20)
	fill("small", 1)
	fill("dir/", 0)
	st.activate("b", 2)
	b.run()
	has(t, "dir/doc", "-", b)
}

// holdOpens holds up whoever opens a file. duringOpen lets them continue, until one comes when
// ready holds. It calls do before that one continues.
func holdOpens(t *testing.T, file string) (duringOpen func(ready func() bool, do func() error)) {
	fd, err := unix.FanotifyInit(unix.FAN_CLASS_CONTENT|unix.FAN_CLOEXEC|unix.FAN_NONBLOCK, unix.O_RDONLY|unix.O_CLOEXEC)
	must(t, err)
	group := os.NewFile(uintptr(fd), "fanotify")
	t.Cleanup(func() { group.Close() })
	must(t, unix.FanotifyMark(fd, unix.FAN_MARK_ADD, unix.FAN_OPEN_PERM, unix.AT_FDCWD, file))
	return func(ready func() bool, do func() error) {
		defer group.Close() // which lets all continue
		must(t, group.SetReadDeadline(time.Now().Add(time.Minute)))
		for {
			var open unix.FanotifyEventMetadata
			must(t, binary.Read(group, binary.NativeEndian, &open))
			must(t, unix.Close(int(open.Fd)))
			if ready() {
				must(t, unix.FanotifyMark(fd, unix.FAN_MARK_FLUSH, 0, unix.AT_FDCWD, ""))
				must(t, do())
				return
			}
			must(t, binary.Write(group, binary.NativeEndian, unix.FanotifyResponse{Fd: open.Fd, Response: unix.FAN_ALLOW}))
		}
	}
}

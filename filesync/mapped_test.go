package filesync

import (
	"context"
	"encoding/binary"
	"errors"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Writes through a mapping raise no event. So the file is no longer as it was announced when the
// standby asks for it.
func TestMappedFileBlocksNoWait(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("counters", "12345678")
	file, err := os.OpenFile(a.path("counters"), os.O_RDWR, 0)
	must(t, err)
	defer file.Close()
	mapped, err := unix.Mmap(int(file.Fd()), 0, 8, unix.PROT_WRITE, unix.MAP_SHARED)
	must(t, err)
	defer func() { must(t, unix.Munmap(mapped)) }()
	a.sendTo()

	var writer sync.WaitGroup
	done := make(chan struct{})
	defer writer.Wait()
	defer close(done)
	mapped[0] = 0
	writer.Go(func() {
		for n := uint64(0); ; n++ {
			select {
			case <-done:
				return
			case <-time.After(time.Millisecond):
				binary.BigEndian.PutUint64(mapped, n)
			}
		}
	})
	b.run()
	must(t, a.wait(30*time.Second, b))
}

func TestSilentWritesAreReported(t *testing.T) {
	st, a, b := pair(t)
	a.write("index", "old")
	a.write("log", "")
	a.write("linked", "old")
	must(t, os.Link(a.path("linked"), a.path("../link")))
	a.sendTo(b)
	st.change(func(v *cluster.View) {
		v.Info = &cluster.Info{ID: v.Info.ID, Options: cluster.Options{"file_rescan_interval": "1s"}}
	})

	// A file that changes during every full scan is no reason to warn, if it raises events.
	log, err := os.OpenFile(a.path("log"), os.O_WRONLY, 0)
	must(t, err)
	defer log.Close()
	var writer sync.WaitGroup
	defer writer.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	writer.Go(func() {
		for wait.Sleep(ctx, time.Millisecond) == nil {
			_, _ = log.WriteString("a line\n")
		}
	})
	must(t, os.WriteFile(a.path("../link"), []byte("new"), 0o644))

	file, err := os.OpenFile(a.path("index"), os.O_RDWR, 0)
	must(t, err)
	mapped, err := unix.Mmap(int(file.Fd()), 0, 3, unix.PROT_WRITE, unix.MAP_SHARED)
	must(t, errors.Join(err, file.Close()))
	copy(mapped, "new")
	const text = `a program on a writes 1 file without an event, such as "/data/index"`
	st.recorded(t, text)
	has(t, "linked", "new", b)
	if r := a.report(); !strings.Contains(strings.Join(r.Warnings, ""), text) || r.Problem != "" {
		t.Errorf("a must warn, and do no more: %+v", r)
	}

	must(t, unix.Munmap(mapped))
	a.stopsWarning()
}

// A new directory has no watch until a scan finds it, so its files raise no event. They can have
// the names and the inodes of files that were just removed.
func TestARecreatedFileIsNoSilentWrite(t *testing.T) {
	_, a, b := pair(t)
	a.write("cache/page", "old")
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	must(t, os.Mkdir(a.path("../next"), 0o755))
	must(t, os.Rename(a.path("cache/page"), a.path("../next/page"))) // tmpfs would not reuse the inode
	must(t, os.Remove(a.path("cache")))
	must(t, s.flush(t.Context()))
	must(t, os.WriteFile(a.path("../next/page"), []byte("new"), 0o644))
	must(t, os.Rename(a.path("../next"), a.path("cache")))
	full := scan{session: s}
	must(t, full.run(map[string]scanFlags{".": deep}))
	if len(full.written) > 0 {
		t.Errorf("%q counts as written in place", full.written)
	}
}

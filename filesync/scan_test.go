package filesync

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/internal/wait"
)

// On tmpfs, only the first store to a page changes the file's times. On a disk, so does the first
// one after each flush.
func TestAWriteThatLeavesTheStampAloneArrives(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	dir, err := os.MkdirTemp("/dev/shm", "filesync")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	a.opts.Folders[0].Path, err = filepath.EvalSymlinks(dir)
	must(t, err)
	st.activate("a", 1)
	a.run()
	b.run()
	for name, size := range map[string]int{"small": 1, "large": largeFile} {
		a.write(name, strings.Repeat("-", size))
		file, err := os.OpenFile(a.path(name), os.O_RDWR, 0)
		must(t, err)
		page, err := unix.Mmap(int(file.Fd()), 0, 1, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		must(t, err)
		page[0] = 'A'
		a.sendTo(b)
		page[0] = 'B'
		must(t, errors.Join(unix.Munmap(page), file.Close()))
		a.sendTo(b)
		if got := b.read(name)[:1]; got != "B" {
			t.Errorf("b has %s in the %s file", got, name)
		}
	}
}

func TestAFileThatIsReplacedAllTheTimeArrivesWhole(t *testing.T) {
	for name, growth := range map[string]int{"longer": 1, "shorter": -1} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			content := func(n int) string { return fmt.Sprint(n, " ", strings.Repeat("-", 50000+growth*n), "END") }
			var written atomic.Int64
			var writer sync.WaitGroup
			t.Cleanup(writer.Wait)
			a.write("file", content(1000))
			writer.Go(func() {
				for n := 1001; n < 50000 && wait.Sleep(t.Context(), 3*time.Millisecond) == nil; n++ {
					a.write("file", content(n))
					written.Store(int64(n))
				}
			})
			for range 10 {
				before := int(written.Load())
				a.sendTo(b)
				got, n := b.read("file"), 0
				if _, _ = fmt.Sscan(got, &n); n < before || got != content(n) {
					t.Fatalf("b has %d bytes of version %d, want all %d, and version %d or later", len(got), n, len(content(n)), before)
				}
			}
		})
	}
}

func TestAWaitCoversAFileThatShrinksDuringTheScan(t *testing.T) {
	_, a, b := pair(t)
	for i := range 10 {
		name := fmt.Sprint(i)
		a.write(name, "kept, cut")
		cut := make(chan error)
		time.AfterFunc(clockTick/2, func() { cut <- os.Truncate(a.path(name), 4) })
		a.sendTo(b)
		got := b.read(name)
		must(t, <-cut)
		if !strings.HasPrefix(got, "kept") {
			t.Fatalf("b has %q", got)
		}
	}
}

func TestAWaitCoversAFileThatKeepsShrinking(t *testing.T) {
	_, a, b := pair(t)
	var size atomic.Int64
	var worker sync.WaitGroup
	t.Cleanup(worker.Wait)
	size.Store(50000)
	a.write("queue", strings.Repeat("-", 50000))
	worker.Go(func() {
		for n := size.Load() - 1; n > 0 && wait.Sleep(t.Context(), 3*time.Millisecond) == nil; n-- {
			if os.Truncate(a.path("queue"), n) == nil {
				size.Store(n)
			}
		}
	})
	for range 10 {
		before := size.Load()
		a.sendTo(b)
		if info, err := os.Stat(b.path("queue")); err != nil {
			t.Fatal(err)
		} else if info.Size() > before {
			t.Fatalf("b has %d bytes, want at most %d", info.Size(), before)
		}
	}
}

// One write replaces the content, so the file is never incomplete on the active node.
func TestAFileThatIsOverwrittenDuringTheScanArrivesWhole(t *testing.T) {
	_, a, b := pair(t)
	const first, second = "[1]", "[1, 2]"
	for i := range 10 {
		name := fmt.Sprint(i)
		a.write(name, first)
		file, err := os.OpenFile(a.path(name), os.O_WRONLY, 0)
		must(t, err)
		saved := make(chan error)
		time.AfterFunc(clockTick/2, func() {
			_, err := file.WriteString(second)
			saved <- errors.Join(err, file.Close())
		})
		a.sendTo(b)
		got := b.read(name)
		must(t, <-saved)
		if got != first && got != second {
			t.Fatalf("b has %q", got)
		}
	}
}

// Many programs create a file, restrict its mode, and only then write a secret to it.
func TestDataDoesNotArriveWithAnEarlierMode(t *testing.T) {
	_, a, b := pair(t)
	for i := range 10 {
		name := fmt.Sprint(i)
		a.write(name, "")
		saved := make(chan error)
		time.AfterFunc(clockTick/2, func() {
			saved <- errors.Join(os.Chmod(a.path(name), 0o600), os.WriteFile(a.path(name), []byte("secret"), 0))
		})
		a.sendTo(b)
		info, err := os.Stat(b.path(name))
		must(t, errors.Join(err, <-saved))
		if info.Size() > 0 && info.Mode() != 0o600 {
			t.Fatalf("b has the secret with the mode %v", info.Mode())
		}
	}
}

func TestAFileThatIsStillHashedCountsAsLag(t *testing.T) {
	_, a, _ := pair(t)
	a.write("huge.ignored", "")
	must(t, errors.Join(os.Truncate(a.path("huge.ignored"), 1<<40), os.Rename(a.path("huge.ignored"), a.path("huge"))))
	eventually(t, "b lacks the huge file", func() bool { return a.report().Peers["b"].Age() > 0 })
	a.write("video", strings.Repeat("-", largeFile))
	eventually(t, "b lacks both files", func() bool { return a.report().Peers["b"].Changes == 2 })
	if r := a.report(); r.Peers["b"].Oldest != "huge" || r.Complete != cluster.Yes || !r.KeepsUp() {
		t.Errorf("a reports %+v", r)
	}
}

// A scan records a directory that is gone before its files, which may come in a later batch.
func TestTheFirstScanCompletesAnInterruptedOne(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("upload", 20)
	a.sendTo(b)
	a.stop()
	must(t, os.Rename(a.path("upload"), a.path("archive")))
	x, err := openIndex(stateDir(a.opts.StateDir), "data")
	must(t, err)
	var firstBatch []*replica.Entry
	a.engine.folders[0].with(func(r *replica.Replica) {
		for _, name := range []string{"upload", "upload/0", "upload/0/0"} {
			firstBatch = append(firstBatch, r.NotFound(name, replica.Application))
		}
	})
	must(t, x.save(firstBatch, generation{}))
	x.close()
	a.run()
	inSync(t, 1, a)
	must(t, a.wait(time.Minute, b))
	allHave(t, a.contents(), b)
}

func TestAPipeTakesThePlaceOfADirectory(t *testing.T) {
	_, a, b := pair(t)
	a.write("d/x", "x")
	a.sendTo(b)
	must(t, unix.Mkfifo(a.path("pipe.ignored"), 0o600))
	must(t, unix.Renameat2(unix.AT_FDCWD, a.path("pipe.ignored"), unix.AT_FDCWD, a.path("d"), unix.RENAME_EXCHANGE))
	a.sendTo(b)
	allHave(t, nil, b)
}

func TestAPathThatIsTooLongForTheIndexIsUnreadable(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	b.stop() // it would take long to copy the directories
	outside := t.TempDir()
	root, err := os.OpenRoot(outside)
	must(t, err)
	defer root.Close()
	must(t, root.MkdirAll("deep"+strings.Repeat("/"+strings.Repeat("d", 250), 135), 0o755))
	must(t, os.Rename(filepath.Join(outside, "deep"), a.path("deep")))
	eventually(t, "a has a problem", func() bool { return a.report().Problem != "" })
	if r := a.report(); r.Broken || !strings.Contains(r.Problem, "cannot read 1 file") {
		t.Fatalf("broken: %v, problem: %.200s", r.Broken, r.Problem)
	}
	must(t, os.Rename(a.path("deep"), filepath.Join(outside, "deep")))
	eventually(t, "a works again", func() bool { return a.wait(time.Second) == nil })
}

// The application chooses the names, and JSON can make them six times as long. The report names a
// file for each folder and each peer, and no node reads a report of over 1 MiB.
func TestLongNamesDoNotMakeTheReportLong(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	b.stop()
	outside := t.TempDir()
	root, err := os.OpenRoot(outside)
	must(t, err)
	defer root.Close()
	deep := "deep" + strings.Repeat("/"+strings.Repeat("<", 250), 135)
	must(t, root.MkdirAll(deep, 0o755))
	must(t, os.Rename(filepath.Join(outside, "deep"), a.path("deep")))
	eventually(t, "a has a problem", func() bool { return a.report().Problem != "" })
	eventually(t, "b lacks only long names", func() bool {
		a.engine.folders[0].with(func(r *replica.Replica) {
			for name := deep[:30000]; name != "."; name = filepath.Dir(name) {
				if e := r.Get(name); e.IsDir() {
					r.Peer("b").Receive(e, time.Now())
				}
			}
		})
		return len(a.report().Peers["b"].Oldest) > 300
	})
	r := a.report()
	text, err := json.Marshal(r)
	must(t, err)
	if len(text) > 16<<10 || !strings.HasSuffix(r.Problem, "file name too long") {
		t.Errorf("the report has %d bytes; problem: %.100s", len(text), r.Problem)
	}
}

// Each name is opened one directory at a time, so the work grows with the square of the depth. A
// chain of thousands of directories would keep the scan from all other files for many minutes.
func TestADeepChainOfDirectoriesIsRefused(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	b.stop() // it would take one level in each round
	outside := t.TempDir()
	deepest := "d" + strings.Repeat("/d", 255)
	must(t, os.MkdirAll(filepath.Join(outside, deepest, "d/d"), 0o755))
	must(t, os.Rename(filepath.Join(outside, "d"), a.path("d")))
	if err := a.wait(time.Minute); !strings.HasSuffix(fmt.Sprint(err), "more than 256 levels deep") {
		t.Errorf("the wait has returned %v", err)
	}
	if f := a.engine.folders[0]; !f.entry(deepest).IsDir() || f.entry(deepest+"/d").IsDir() {
		t.Error("the index does not end at 256 levels")
	}
	if !a.report().Unreadable {
		t.Error("the report would let a restore begin")
	}
	must(t, os.RemoveAll(a.path(deepest+"/d")))
	eventually(t, "the problem has ended", func() bool { return a.report().Problem == "" })
}

// Every wait scans the unreadable names again. Another wait must not succeed meanwhile.
func TestALargeFileStaysUnreadableUntilItIsRead(t *testing.T) {
	_, a, b := pair(t)
	a.write("video", strings.Repeat("v", largeFile))
	a.sendTo(b)
	s, _ := a.engine.folders[0].state()
	root, err := s.openRoot()
	must(t, err)
	defer root.Close()
	s.unreadable.set("video", unix.EIO)
	small := scan{session: s, root: root, forLarge: map[string]scanFlags{}}
	must(t, small.visit("video", rehash))
	if r := a.report(); !strings.Contains(r.Problem, "cannot read") {
		t.Fatalf("nothing has read the file, but a reports %+v", r)
	}
	a.sendTo(b)
	if r := a.report(); r.Problem != "" {
		t.Fatalf("the file was read, but a reports %+v", r)
	}
}

package filesync

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

func (s *testNode) openLog(name string) *os.File {
	s.t.Helper()
	log, err := os.OpenFile(s.path(name), os.O_WRONLY|os.O_APPEND, 0)
	must(s.t, err)
	s.t.Cleanup(func() { log.Close() })
	return log
}

// A service that runs on all nodes opens its log at its start. A failover does not restart it.
func TestAWriterOfAnUnlinkedFileIsReported(t *testing.T) {
	for name, change := range map[string]func(a *testNode){
		"replaced": func(a *testNode) { a.write("audit.log", "2") },
		"removed":  func(a *testNode) { must(a.t, os.Remove(a.path("audit.log"))) },
	} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("audit.log", "1")
			a.sendTo(b)
			log := b.openLog("audit.log")
			change(a)
			a.sendTo(b)
			inSync(t, 1, b)
			r := b.report()
			if !strings.Contains(r.Unlinked, "/data/audit.log") {
				t.Errorf("b does not name the file: %+v", r)
			}
			if complete, _ := r.ForElection(); complete != cluster.Yes || !r.KeepsUp() || r.Broken {
				t.Errorf("b has all files, but does not count as a good successor: %+v", r)
			}

			st.activate("b", 2)
			inSync(t, 2, a, b)
			upload := cluster.FilesWait{Count: 1, Strict: true}
			must(t, b.engine.Wait(t.Context(), upload)) // nothing is lost yet
			_, err := log.WriteString("lost")
			must(t, err)
			if err := b.engine.Wait(t.Context(), upload); err == nil || !strings.Contains(err.Error(), "/data/audit.log") {
				t.Errorf("the wait after a lost write returns %v", err)
			}
			b.sendTo(a) // as a hand-over does

			must(t, log.Close())
			eventually(t, "the report ends", func() bool { return b.report().Unlinked == "" })
			must(t, b.engine.Wait(t.Context(), upload))
		})
	}
}

func TestAWriterOfARestoredFileIsReported(t *testing.T) {
	_, a, _ := pair(t)
	a.write("audit.log", "new")
	a.openLog("audit.log")
	old := cluster.FileVersion{File: cluster.File{Path: "/data/audit.log", Size: 3, Written: time.Unix(1, 0)}, Mode: 0o644}
	_, err := a.engine.Restore(old, strings.NewReader("old"), true)
	must(t, err)
	if r := a.report(); !strings.Contains(r.Unlinked, "/data/audit.log") {
		t.Errorf("a does not name the file: %+v", r)
	}
}

func TestReadersAndFilesWithAnotherNameAreNotReported(t *testing.T) {
	_, a, b := pair(t)
	a.write("read", "1")
	a.write("linked", "1")
	a.sendTo(b)
	reader, err := os.Open(b.path("read"))
	must(t, err)
	defer reader.Close()
	must(t, os.Link(b.path("linked"), b.path("linked.ignored")))
	b.openLog("linked.ignored")
	a.write("read", "2")
	a.write("linked", "2")
	a.sendTo(b)
	time.Sleep(mountedAfter)
	if r := b.report(); r.Unlinked != "" {
		t.Error(r.Unlinked)
	}
}

// A store opens all its files when it starts on the successor. Only then does the last change of
// the former active node arrive.
func TestAMergeLeavesAFileThatIsOpenForWriting(t *testing.T) {
	for name, late := range map[string]string{"changed": "old late", "removed": ""} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("volume", "old")
			a.sendTo(b)
			b.stop()
			if late == "" {
				must(t, os.Remove(a.path("volume")))
				eventually(t, "a has removed the file", func() bool { return a.engine.folders[0].entry("volume").State == replica.Deleted })
			} else {
				a.write("volume", late)
			}
			a.sendTo()
			a.stop()

			st.activate("b", 2)
			b.run()
			volume := b.openLog("volume")
			a.run()
			inSync(t, 2, a, b)
			_, err := volume.WriteString(" new")
			must(t, err)
			must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
			want := map[string]string{"volume": "old new"}
			if late != "" {
				conflicts := b.engine.Conflicts()
				if len(conflicts) != 1 {
					t.Fatalf("conflicts: %v", conflicts)
				}
				want[filepath.Base(string(conflicts[0].Path))] = late
			}
			allHave(t, want, a, b)
		})
	}
}

func (s *testNode) mountFile(t *testing.T, name string) (mounted string) {
	t.Helper()
	mounted = filepath.Join(t.TempDir(), name)
	must(t, os.WriteFile(mounted, nil, 0o644))
	must(t, syscall.Mount(s.path(name), mounted, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { _ = syscall.Unmount(mounted, syscall.MNT_DETACH) })
	return mounted
}

// A container that runs on all nodes mounts one file, and opens it for each write.
func TestAMountOfAReplacedFileIsReported(t *testing.T) {
	if !isRoot(t) {
		return
	}
	for name, flag := range map[string]int{"closed": -1, "open for reading": os.O_RDONLY, "open for writing": os.O_WRONLY} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("state.json", "1")
			a.sendTo(b)
			mounted := b.mountFile(t, "state.json")
			var open *os.File
			if flag >= 0 {
				var err error
				open, err = os.OpenFile(mounted, flag, 0)
				must(t, err)
			}
			a.write("state.json", "2")
			a.sendTo(b)
			open.Close()
			isReported := func() bool { return strings.Contains(b.report().Unlinked, `mount of "/data/state.json"`) }
			if flag != os.O_RDONLY { // a reader hides the mount until the first write
				eventually(t, "b reports the mount before a write is lost", isReported)
			}

			st.activate("b", 2)
			inSync(t, 2, a, b)
			upload := cluster.FilesWait{Count: 1, Strict: true}
			must(t, b.engine.Wait(t.Context(), upload))
			must(t, os.WriteFile(mounted, []byte("lost"), 0o644))
			if err := b.engine.Wait(t.Context(), upload); err == nil || !isReported() {
				t.Errorf("the wait after a lost write returns %v, and b reports %q", err, b.report().Unlinked)
			}

			must(t, syscall.Unmount(mounted, syscall.MNT_DETACH))
			must(t, os.Remove(mounted)) // ends the copies in namespaces that other tests have made since
			eventually(t, "the report ends", func() bool { return b.report().Unlinked == "" })
			must(t, b.engine.Wait(t.Context(), upload))
		})
	}
}

// A large file takes long to install. The node may become active meanwhile, and start a unit.
func TestAFetchFromBeforeThePromotionLeavesAFileThatIsOpenForWriting(t *testing.T) {
	st, a, b := pair(t)
	a.write("volume", "old")
	a.sendTo(b)
	writing := &b.engine.folders[0].writing
	writing.Lock()
	resume := sync.OnceFunc(writing.Unlock)
	defer resume()
	a.write("volume", "old late")
	eventually(t, "b has prepared the step", func() bool { return len(b.kept("", "volume")) > 0 })
	st.activate("b", 2)
	volume := b.openLog("volume")
	resume()

	inSync(t, 2, a, b)
	_, err := volume.WriteString(" new")
	must(t, err)
	must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
	allHave(t, withConflictCopies(t, map[string]string{"volume": "old new"}, b, "old late"), a, b)
}

// With two hosts and no witness, each successor serves a minority until the other host is back.
func TestAMinorityLeavesAFileThatIsOpenForWriting(t *testing.T) {
	st, a, b := pair(t)
	a.write("volume", "old")
	a.sendTo(b)
	b.stop()
	a.write("volume", "old late")
	a.write("z", "arrives")
	a.sendTo()
	var term atomic.Value
	term.Store(servingMinority)
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	volume := b.openLog("volume")
	b.run()
	has(t, "z", "arrives", b)

	_, err := volume.WriteString(" new")
	must(t, err)
	term.Store(cluster.Term{ID: "2", FirstID: "m", Epoch: 2, Serving: true})
	st.activate("b", 2)
	must(t, b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}))
	allHave(t, withConflictCopies(t, map[string]string{"volume": "old new", "z": "arrives"}, b, "old late"), a, b)
}

// A version says that its content was replaced at that time. A false one hides the true one.
func TestAFileThatAMergeHasLeftCanBeRestored(t *testing.T) {
	st, a, b := pair(t)
	a.write("volume", "old")
	a.sendTo(b)
	b.stop()
	a.write("volume", "old late")
	a.sendTo()
	st.activate("b", 2)
	volume := b.openLog("volume")
	b.run()
	inSync(t, 2, a, b)
	b.sendTo(a)
	at := time.Now()
	time.Sleep(2 * clockTick)
	_, err := volume.WriteString(" damage")
	must(t, err)
	b.sendTo(a)

	onA, errA := a.engine.Versions("/data/volume")
	onB, errB := b.engine.Versions("/data/volume")
	must(t, errors.Join(errA, errB))
	if got := cluster.VersionsToRestore(append(onA, onB...), "/data/volume", at); len(got) != 1 || got[0].Size != int64(len("old")) {
		t.Errorf("a restore takes the versions %v, want the content from before the damage", got)
	}
}

// The last close of a file without a name frees its blocks. That waits for the disk.
func TestAHungDiskUnderAReplacedFileBlocksNoReport(t *testing.T) {
	if !isRoot(t) {
		return
	}
	dir := t.TempDir()
	below, disk := filepath.Join(dir, "below"), filepath.Join(dir, "disk")
	mountExt4(t, filepath.Join(dir, "image"), below)
	mountExt4(t, filepath.Join(below, "image"), disk)
	name := filepath.Join(disk, "old")
	must(t, os.WriteFile(name, []byte("old"), 0o644))
	file, err := os.Open(name)
	must(t, errors.Join(err, os.Remove(name)))
	var u unlinked
	u.mounted.open()
	defer u.close()
	var running sync.WaitGroup
	defer running.Wait()
	mustRun(t, "fsfreeze", "--freeze", below)
	defer mustRun(t, "fsfreeze", "--unfreeze", below)
	must(t, unix.SyncFileRange(int(file.Fd()), 0, 0, unix.SYNC_FILE_RANGE_WRITE)) // starts a write that hangs

	running.Go(func() { u.add(unlinkedFile{File: file}) })
	// A call on the file could hold its last reference, and would then hang in the close itself.
	eventually(t, "only the close is left", func() bool {
		if !u.mounted.mu.TryLock() {
			return false
		}
		defer u.mounted.mu.Unlock()
		return len(u.mounted.files) > 0
	})
	var reported atomic.Bool
	running.Go(func() { reported.Store(u.problem(false) == nil) })
	eventually(t, "the report returns without a problem", reported.Load)
}

// The wait comes after the program has closed the file.
func TestAWriteThroughAMountFailsWaitsAfterTheClose(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, a, b := pair(t)
	a.write("state.json", "1")
	a.sendTo(b)
	open, err := os.OpenFile(b.mountFile(t, "state.json"), os.O_WRONLY, 0)
	must(t, err)
	a.write("state.json", "2")
	a.sendTo(b)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	_, err = open.WriteString("lost")
	must(t, errors.Join(err, open.Close()))
	if err := b.engine.Wait(t.Context(), cluster.FilesWait{Count: 1, Strict: true}); err == nil {
		t.Error("the wait after a lost write succeeds")
	}
}

// The data of a removed file may have moved to the open one, so the removal waits too. Both arrive
// when the node stops serving, although it still knows no active node.
func TestAFormerMinorityTakesTheFileThatItHasLeft(t *testing.T) {
	_, a, b := pair(t)
	a.write("volume", "old")
	a.write("part", "late")
	a.sendTo(b)
	b.stop()
	a.write("volume", "old late")
	must(t, os.Remove(a.path("part")))
	a.sendTo()
	var term atomic.Value
	term.Store(servingMinority)
	b.opts.Term = func() cluster.Term { return term.Load().(cluster.Term) }
	volume := b.openLog("volume")
	b.run()
	eventually(t, "b leaves both files", func() (leaves bool) {
		b.engine.folders[0].with(func(r *replica.Replica) {
			leaves = r.Decide("volume").Action == replica.Later && r.Decide("part").Action == replica.Later
		})
		return leaves
	})

	must(t, volume.Close())
	term.Store(awaitingHeal)
	has(t, "volume", "old late", b)
	eventually(t, "b takes the removal", func() bool { return len(b.contents()) == 1 })
}

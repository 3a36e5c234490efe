package filesync

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

func TestAnActiveNodeThatLacksFilesMergesThem(t *testing.T) {
	st, a, b, c := trio(t)
	a.write("deleted", "while c is down")
	a.sendTo(b, c)
	c.stop()
	a.writeMany("uploads", 300)
	must(t, os.Remove(a.path("deleted")))
	a.sendTo(b)
	want := a.contents()
	if lag := a.report().Peers["c"]; lag.Files != 300 || lag.Bytes == 0 {
		t.Errorf("the active node says that c lacks %+v", lag)
	}
	a.stop()
	st.activate("c", 2)
	c.run()
	allHave(t, want, b, c)
	st.recorded(t, "files from b")
	a.run()
	inSync(t, 2, a, b, c)
	allHave(t, want, a, b, c)
}

func TestWaitCoversTheFilesThatAreStillBeingMerged(t *testing.T) {
	st, a, b, c := trio(t)
	b.stop()
	c.stop()
	a.writeMany("uploads", 1000)
	a.sendTo()
	st.activate("b", 2)
	b.run()
	c.run()
	b.sendTo(a, c)
	if got, want := len(c.contents()), len(a.contents()); got != want {
		t.Errorf("after the wait c has %d of %d files", got, want)
	}
}

func TestANodeIsNotCompleteBeforeItHasCompared(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("x", "1")
	a.stop()
	b.run()
	b.sendTo()
	if r := b.report(); r.Complete != cluster.Unknown {
		t.Errorf("b has not met the active node and reports %+v", r)
	}
	a.run()
	inSync(t, 1, b)
	if b.read("x") != "1" {
		t.Error("b is complete without the file")
	}
}

// The clock of the former active node is a day ahead, which must not make it win.
func TestUnsentFilesOfAFormerActiveNodeAreMerged(t *testing.T) {
	for name, scanned := range map[string]bool{"partition": true, "power cut": false} {
		t.Run(name, func(t *testing.T) {
			st, a, b, c := trio(t)
			for _, name := range []string{"edited", "both.txt", "deleted on b", "dir/old"} {
				a.write(name, "old")
			}
			a.sendTo(b, c)
			b.stop()
			c.stop()
			if !scanned {
				a.stop()
			}
			for _, name := range []string{"edited", "both.txt", "deleted on b", "dir/new"} {
				a.write(name, "unsent "+name)
				must(t, os.Chtimes(a.path(name), time.Time{}, time.Now().Add(24*time.Hour)))
			}
			if scanned {
				a.sendTo()
				a.stop()
			}
			st.activate("b", 2)
			b.run()
			c.run()
			inSync(t, 2, b, c)
			b.write("both.txt", "from b")
			must(t, errors.Join(os.Remove(b.path("deleted on b")), os.RemoveAll(b.path("dir"))))
			b.sendTo(c)

			a.run()
			a.sendTo(b)
			want := map[string]string{"edited": "unsent edited", "both.txt": "from b", "dir": "(directory)", "dir/new": "unsent dir/new"}
			losers := []string{"unsent both.txt", "unsent deleted on b"}
			if !scanned { // the edit may be half-written
				want["edited"], losers = "old", append(losers, "unsent edited")
			}
			conflicts := b.engine.Conflicts()
			if len(conflicts) != len(losers) {
				t.Fatalf("conflicts: %v", conflicts)
			}
			for i, text := range losers {
				want[filepath.Base(string(conflicts[i].Path))] = text
			}
			allHave(t, want, a, b, c)
			st.recorded(t, "changed on both b and a")
			st.recorded(t, "b merged")
		})
	}
}

// A start script runs chown -R on the former active node before its successor has the last files.
func TestAChangeOfMetadataCostsNoUnsentFile(t *testing.T) {
	st, a, b := pair(t)
	a.write("edited", "old")
	a.sendTo(b)
	b.stop()
	names := []string{"edited", "new", "touched", "linked", "dir"}
	for _, name := range names[:4] {
		a.write(name, "unsent "+name)
	}
	must(t, errors.Join(os.Mkdir(a.path("dir"), 0o755), os.Link(a.path("linked"), a.path("link"))))
	a.sendTo()
	describeAll := func(s *testNode) (list []string) {
		for _, name := range names {
			if info, err := os.Stat(s.path(name)); err == nil && info.IsDir() {
				list = append(list, fmt.Sprint(info.Mode()))
			} else if err == nil {
				list = append(list, fmt.Sprint(s.read(name), info.Mode(), info.ModTime()))
			}
		}
		return list
	}
	want := describeAll(a)
	st.activate("b", 2)
	eventually(t, "a closes its term", a.hasClosedItsTerm)
	for _, name := range []string{"edited", "new", "linked", "dir"} {
		must(t, os.Chmod(a.path(name), 0o700))
	}
	must(t, os.Chtimes(a.path("touched"), time.Time{}, time.Now().Add(time.Hour)))
	a.sendTo()
	a.stop()
	a.run()
	b.run()
	a.sendTo(b)
	inSync(t, 2, a, b)
	for _, s := range []*testNode{a, b} {
		if got := describeAll(s); !slices.Equal(got, want) {
			t.Errorf("%s has %q, want %q", s.name, got, want)
		}
	}
}

func TestAFailoverReportsThatFilesMayBeMissing(t *testing.T) {
	st, a, b := pair(t)
	a.stop()
	eventually(t, "b notices", func() bool { return !b.engine.comparePeers()["a"].ready })
	a.write("unsent", "1")
	st.activate("b", 2)
	st.recorded(t, "written on a may be missing")
	b.stop()
	b.run()
	inSync(t, 2, b)
	if len(b.report().Warnings) != 1 {
		t.Errorf("a restart ends the warning: %+v", b.report())
	}
	a.run()
	b.stopsWarning()
	if b.read("unsent") != "1" {
		t.Error("the warning ended before the file was there")
	}
}

func TestWaitCoversEverythingBeforeTheCall(t *testing.T) {
	st, s := running(t, "a", "b", "c")
	for round := range 6 {
		from, to := s[round%3], s[(round+1)%3]
		from.writeMany(fmt.Sprint("round", round), 51)
		if round == 5 {
			from.write("large", strings.Repeat("x", largeFile+1))
		}
		from.sendTo(to)
		if got, want := to.contents(), from.contents(); !maps.Equal(got, want) {
			t.Fatalf("round %d: %s has %d of %d entries", round, to.name, len(got), len(want))
		}
		st.activate(to.name, cluster.Epoch(round+2))
	}
	s[1].stop()
	s[0].write("x", "1")
	must(t, s[0].engine.Wait(t.Context(), cluster.FilesWait{Count: 1}))
	if err := s[0].wait(time.Second, s[1], s[2]); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a wait for a node that is down: %v", err)
	}
	if err := s[0].engine.Wait(t.Context(), cluster.FilesWait{Count: 3}); err == nil {
		t.Error("a wait for three of two standbys succeeded")
	}
}

func TestWaitEndsWhileFilesKeepChanging(t *testing.T) {
	_, a, b := pair(t)
	log, err := os.Create(a.path("log"))
	must(t, err)
	defer log.Close()
	counter, err := os.Create(a.path("counter"))
	must(t, err)
	defer counter.Close()
	go func() {
		for wait.Sleep(t.Context(), time.Millisecond) == nil {
			_, _ = log.WriteString("one more line\n")
			_, _ = counter.WriteAt([]byte(time.Now().String()), 0)
		}
	}()
	for range 10 {
		before := a.read("log")
		a.sendTo(b)
		if !strings.HasPrefix(b.read("log"), before) {
			t.Fatal("b lacks lines that were written before the wait")
		}
	}
}

func TestAShutdownSendsTheLastFiles(t *testing.T) {
	st, a, b := pair(t)
	for i, active := range []string{"a", "b"} { // without and with a hand-over
		a.writeMany(active, 100)
		st.activate(active, cluster.Epoch(i+1))
		must(t, a.engine.Drain(t.Context()))
		if !maps.Equal(a.contents(), b.contents()) {
			t.Errorf("a would stop before b has its files, with %s active", active)
		}
	}
}

func TestAShutdownSendsTheLastFilesOfTheFoldersThatWork(t *testing.T) {
	for name, broken := range map[string]int{"broken here": 0, "broken on the peer": 1} {
		t.Run(name, func(t *testing.T) {
			st, s := newTestNodes(t, "a", "b")
			a, b := s[0], s[1]
			st.activate("a", 1)
			for _, x := range s {
				x.opts.Folders = append(x.opts.Folders, Folder{ID: "etc", Name: "/etc/app", Path: x.path("../etc")})
				x.run()
			}
			a.sendTo(b)
			must(t, os.Remove(s[broken].path(a.engine.folders[0].marker())))
			s[broken].fails("is missing")
			eventually(t, "the other node notices", func() bool { return !s[1-broken].engine.comparePeers()[s[broken].name].ready })
			a.write("../etc/last", "1")
			must(t, a.engine.Drain(t.Context()))
			if b.read("../etc/last") != "1" {
				t.Error("a would stop before b has its file")
			}
		})
	}
}

func TestALostIndexCostsNoFile(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("uploads", 20)
	a.sendTo(b)
	want := a.contents()
	for _, s := range []*testNode{a, b} {
		s.stop()
		must(t, os.RemoveAll(s.opts.StateDir))
		s.run()
		inSync(t, 1, a, b)
		a.sendTo(b)
		allHave(t, want, a, b)
		if kept, err := s.engine.Versions("/data"); err != nil || len(kept) > 0 {
			t.Errorf("%s replaced files: %v %v", s.name, kept, err)
		}
	}
}

// The files go while file-sync is down, and it next runs when the node is active.
func TestFilesThatAStandbyLostAreNotDeletions(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "1")
	a.write("y", "right")
	a.sendTo(b)
	b.stop()
	must(t, os.Remove(b.path("x")))
	b.write("y", "by mistake, or by the application")
	st.activate("b", 2)
	b.run()
	has(t, "x", "1", b, a)
	st.recorded(t, "changed on both")
	has(t, filepath.Base(string(b.engine.Conflicts()[0].Path)), "right", a, b)
}

// Power fails while the application overwrites x. Until handler-runner has started again, its state
// file says that the node serves.
func TestAFileThatACrashDamagedReplacesNothing(t *testing.T) {
	for name, staleTerm := range map[string]bool{"handler-runner starts first": false, "file-sync starts first": true} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("x", "good")
			a.sendTo(b)
			a.stop()
			if term := st.term("a"); staleTerm {
				a.boot()
				a.opts.Term = func() cluster.Term { return term }
			}
			st.activate("b", 2)
			must(t, os.WriteFile(a.path("x"), []byte("to"), 0o644))
			a.write("upload", "1")
			a.run()
			a.sendTo(b)
			conflicts := b.engine.Conflicts()
			if len(conflicts) != 1 {
				t.Fatalf("b has %v", b.contents())
			}
			allHave(t, map[string]string{"x": "good", "upload": "1", filepath.Base(string(conflicts[0].Path)): "to"}, a, b)
		})
	}
}

// The application already runs on the file, and the write may be complete. So the file stays.
func TestACrashedNodeThatStaysActiveKeepsBothContents(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "good")
	a.sendTo(b)
	a.stop()
	a.boot()
	must(t, os.WriteFile(a.path("x"), []byte("to"), 0o644))
	a.run()
	has(t, "x", "to", b)
	conflicts := a.engine.Conflicts()
	if len(conflicts) != 1 {
		t.Fatalf("a has %v", a.contents())
	}
	allHave(t, map[string]string{"x": "to", filepath.Base(string(conflicts[0].Path)): "good"}, a, b)
	if warnings := a.report().Warnings; !strings.Contains(fmt.Sprint(warnings), "files conflicts") {
		t.Errorf("a warns of %q", warnings)
	}
}

// A store that names files by their content reuses a file whose deletion has not arrived yet.
func TestATouchOutlivesTheUnsentDeletionOfAFormerActiveNode(t *testing.T) {
	st, a, b := pair(t)
	a.write("touched", "1")
	a.write("untouched", "2")
	a.sendTo(b)
	b.stop()
	must(t, errors.Join(os.Remove(a.path("touched")), os.Remove(a.path("untouched"))))
	a.sendTo()
	a.stop()
	st.activate("b", 2)
	b.run()
	inSync(t, 2, b)
	must(t, os.Chtimes(b.path("touched"), time.Time{}, time.Now()))
	b.sendTo()
	a.run()
	allHave(t, map[string]string{"touched": "1"}, a, b)
	st.recorded(t, `b merged the removal of 1 file from a: "/data/untouched"`)
}

// a fails during the move of a directory, so b has the old names and the new ones. The application
// there keeps the old names, and removes or reuses some of the new ones.
func TestALateRenameLeavesAFileWhoseNewNameIsGone(t *testing.T) {
	st, a, b := pair(t)
	must(t, os.Mkdir(a.path("new"), 0o755))
	for _, name := range []string{"removed", "reused", "untouched"} {
		a.write("old/"+name, name)
		must(t, os.Link(a.path("old/"+name), a.path("new/"+name)))
	}
	a.sendTo(b)
	b.stop()
	must(t, os.RemoveAll(a.path("old")))
	a.sendTo()
	a.stop()
	st.activate("b", 2)
	b.run()
	inSync(t, 2, b)
	must(t, os.Remove(b.path("new/removed")))
	b.write("new/reused", "other")
	b.sendTo()
	a.run()
	allHave(t, map[string]string{
		"old": "(directory)", "old/removed": "removed", "old/reused": "reused",
		"new": "(directory)", "new/reused": "other", "new/untouched": "untouched",
	}, b, a)
}

// a is the majority's active node, and loses the heal to b. Its removals still reach b. So its
// export must list them, and b must be able to bring the files back.
func TestTheRemovalsOfALosingMajorityAreListed(t *testing.T) {
	st, a, b := pair(t)
	for _, name := range []string{"dir/removed", "removed on b", "recreated on b"} {
		a.write(name, name)
	}
	a.sendTo(b)
	b.stop()
	fork := time.Now()
	must(t, errors.Join(os.RemoveAll(a.path("dir")), os.Remove(a.path("recreated on b"))))
	a.sendTo()
	a.stop() // the list survives a restart
	st.activate("b", 2)
	a.run()
	b.run()
	a.sendTo(b)
	b.write("recreated on b", "new")
	must(t, os.Remove(b.path("removed on b")))
	b.sendTo(a)
	allHave(t, map[string]string{"recreated on b": "new"}, a, b)

	list, err := a.engine.Written(t.Context(), 10)
	must(t, err)
	if len(list) != 1 || list[0].Path != "/data/dir/removed" || !list[0].Removed || list[0].Written.Before(fork) {
		t.Errorf("a lists %+v, want only the removal of dir/removed", list)
	}
	if kept := b.kept("", "dir/removed"); len(kept) != 1 || kept[0] != "dir/removed" {
		t.Errorf("b keeps %q", kept)
	}
}

func TestAnAllowListKeepsConflictCopies(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	st.activate("a", 1)
	for _, node := range s {
		node.opts.Folders[0].Ignore = []string{"!/state.json", "*"}
		node.run()
	}
	a.write("state.json", "old")
	a.sendTo(b)
	a.stop()
	a.write("state.json", "unsent")
	st.activate("b", 2)
	a.run()
	a.sendTo(b)
	b.sendTo(a)
	conflicts := b.engine.Conflicts()
	if len(conflicts) != 1 {
		t.Fatalf("b lists %v, and has %v", conflicts, b.contents())
	}
	copyName := filepath.Base(string(conflicts[0].Path))
	allHave(t, map[string]string{"state.json": "old", copyName: "unsent"}, a, b)
	must(t, os.Remove(b.path(copyName)))
	allHave(t, map[string]string{"state.json": "old"}, a, b)
}

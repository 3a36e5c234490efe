package filesync

import (
	"fmt"
	"maps"
	"os"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// The fastest of several attempts counts, so that a busy machine does not fail the test.
func TestARemovalDoesNotWaitForMore(t *testing.T) {
	_, a, b := pair(t)
	for what, remove := range map[string]func(string) error{
		"removal": os.Remove,
		"rename":  func(file string) error { return os.Rename(file, file+".new") },
	} {
		fastest := time.Hour
		for i := 0; i < 8 && fastest >= time.Second; i++ {
			name := fmt.Sprint(what, i)
			a.write(name, name)
			a.sendTo(b)
			began := time.Now()
			must(t, remove(a.path(name)))
			has(t, name, "-", b)
			fastest = min(fastest, time.Since(began))
			if got, want := b.read(name+".new"), a.read(name+".new"); got != want {
				t.Errorf("the old name has gone, and the new one has %q", got)
			}
		}
		if t.Logf("a %s takes %s", what, fastest); fastest >= time.Second {
			t.Fail()
		}
	}
}

func TestWaitCoversRemovals(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("few", 2)
	a.writeMany("many", 15)
	a.writeMany("renamed", 200)
	a.sendTo(b)
	for _, change := range []func() error{
		func() error { return os.RemoveAll(a.path("few")) },
		func() error { return os.RemoveAll(a.path("many")) },
		func() error { return os.Rename(a.path("renamed"), a.path("new")) },
	} {
		must(t, change())
		must(t, a.engine.Wait(t.Context(), cluster.FilesWait{Count: 1}))
		if got, want := b.contents(), a.contents(); !maps.Equal(got, want) {
			t.Fatalf("after the wait b has %d entries, want %d", len(got), len(want))
		}
	}
}

// An application that waits for its uploads must not let a mass removal through in parts. So the
// first part must wait a second for the rest. A slow machine only makes that longer.
func TestWaitDoesNotHurryAMassRemoval(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("first", 15)
	a.writeMany("rest", 200)
	a.sendTo(b)
	began := time.Now()
	must(t, os.Rename(a.path("first"), a.path("first.ignored")))
	must(t, a.engine.Wait(t.Context(), cluster.FilesWait{Count: 1}))
	if took := time.Since(began); took < time.Second || b.read("first/0/0") != "-" {
		t.Errorf("the wait ends after %s, and b has %q", took, b.read("first/0/0"))
	}
}

func TestASpoolIsNotHeld(t *testing.T) {
	_, a, b := pair(t)
	for round := range 3 {
		dir := fmt.Sprint("queue", round)
		a.writeMany(dir, 5)
		a.sendTo(b)
		must(t, os.RemoveAll(a.path(dir)))
		must(t, a.engine.Wait(t.Context(), cluster.FilesWait{Count: 1}))
		if got := b.contents(); len(got) > 0 {
			t.Fatalf("after round %d, b still has %v", round, got)
		}
	}
}

// After mv doc doc.1, the old content must be in the standby's folder at every moment.
func TestANewFileWaitsForTheOneThatWasRenamedAway(t *testing.T) {
	_, a, b := pair(t)
	for i, size := range []int{largeFile / 2, 5 * largeFile, largeFile} {
		a.write("doc", strings.Repeat("x", size))
		a.write("new.ignored", fmt.Sprint(i))
		a.sendTo(b)
		must(t, os.Rename(a.path("doc"), a.path("doc.1")))
		must(t, os.Rename(a.path("new.ignored"), a.path("doc")))
		eventually(t, "b has the new doc", func() bool {
			info, err := os.Stat(b.path("doc"))
			return err == nil && info.Size() == 1
		})
		if info, err := os.Stat(b.path("doc.1")); err != nil || info.Size() != int64(size) {
			t.Errorf("b has replaced doc of %d bytes before it has doc.1", size)
		}
	}
}

// After mv big store/big and ln -s store/big big, the standby's link must never dangle.
func TestALinkWaitsForTheFileThatWasRenamedAway(t *testing.T) {
	_, a, b := pair(t)
	must(t, os.Mkdir(a.path("store"), 0o755))
	for i, size := range []int{largeFile / 2, 5 * largeFile} {
		name := fmt.Sprint("big", i)
		a.write(name, strings.Repeat("x", size))
		a.sendTo(b)
		must(t, os.Rename(a.path(name), a.path("store/"+name)))
		must(t, os.Symlink("store/"+name, a.path(name)))
		eventually(t, "b has the link", func() bool {
			_, err := os.Readlink(b.path(name))
			return err == nil
		})
		if info, err := os.Stat(b.path(name)); err != nil || info.Size() != int64(size) {
			t.Errorf("b has replaced a file of %d bytes with a link before it has the target", size)
		}
	}
}

// A compaction, such as git repack, writes a large file and then removes the files that it
// replaces.
func TestARemovalWaitsForAnEarlierLargeFile(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("others", 200)
	for _, count := range []int{1, 15} { // confirmed early, and judged together
		old, pack := fmt.Sprint("old", count), fmt.Sprint("pack", count)
		a.writeMany(old, count)
		a.sendTo(b)
		a.write(pack, strings.Repeat("x", 5*largeFile))
		must(t, os.RemoveAll(a.path(old)))
		has(t, old+"/0/0", "-", b)
		if _, err := os.Stat(b.path(pack)); err != nil {
			t.Errorf("b has removed %s before it has %s", old, pack)
		}
	}
}

func TestRemovalsMakeRoomOnAFullStandby(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, s := newTestNodes(t, "a", "b")
	a, b := s[0], s[1]
	mount(t, b.path("."), 0, "size=1m")
	st.activate("a", 1)
	a.run()
	b.run()
	a.write("old", strings.Repeat("o", 700<<10))
	a.sendTo(b)
	a.write("new", strings.Repeat("n", 700<<10))
	must(t, os.Remove(a.path("old")))
	allHave(t, a.contents(), b)
}

// The standby has only the old names, so a refusal needs those.
func TestAHoldCoversTheOldNamesOfRenamedFiles(t *testing.T) {
	for name, confirm := range map[string]bool{"refused": false, "confirmed": true} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			a.writeMany("photos", 30)
			a.sendTo(b)
			want := a.contents()
			b.stop()
			for _, move := range [][2]string{{"photos", "moved"}, {"moved", "photos.old"}} {
				must(t, os.Rename(a.path(move[0]), a.path(move[1])))
				a.sendTo()
			}
			a.stop()
			a.run()
			inSync(t, 1, a)
			must(t, os.Rename(a.path("photos.old"), a.path("trash.ignored")))
			must(t, os.RemoveAll(a.path("trash.ignored")))
			b.run()
			a.sendTo(b)
			if got := b.contents(); !maps.Equal(got, want) {
				t.Fatalf("during the hold b has %d entries, want %d", len(got), len(want))
			}
			if n, err := a.engine.DecideRemoval(t.Context(), "/data", confirm); n != 30 || err != nil {
				t.Fatalf("decided on %d files: %v", n, err)
			}
			if confirm {
				want = nil
			}
			allHave(t, want, a, b)
		})
	}
}

// linkDirectory is mv d elsewhere and ln -s elsewhere d on a, with enough files for a hold. It
// returns the contents from before.
func linkDirectory(t *testing.T, a, b *testNode) map[string]string {
	t.Helper()
	a.writeMany("d", 50)
	a.sendTo(b)
	before, elsewhere := a.contents(), a.path("../elsewhere")
	must(t, os.Rename(a.path("d"), elsewhere))
	must(t, os.Symlink(elsewhere, a.path("d")))
	a.sendTo()
	return before
}

func TestALinkInPlaceOfAHeldDirectoryBlocksNoWait(t *testing.T) {
	for name, end := range map[string]func(*testing.T, *store, *testNode, *testNode){
		"confirmed": func(t *testing.T, _ *store, a, b *testNode) {
			_, err := a.engine.DecideRemoval(t.Context(), "/data", true)
			must(t, err)
			a.sendTo(b)
			if got, want := b.contents(), a.contents(); !maps.Equal(got, want) {
				t.Errorf("after the wait b has %v, want %v", got, want)
			}
		},
		"hand-over": func(t *testing.T, st *store, a, b *testNode) {
			want := b.contents()
			st.activate("b", 2)
			eventually(t, "b has a conflict copy", func() bool { return len(b.engine.Conflicts()) == 1 })
			want[path.Base(string(b.engine.Conflicts()[0].Path))] = "-> " + a.path("../elsewhere")
			allHave(t, want, a, b)
		},
	} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			want := linkDirectory(t, a, b)
			if got := a.report().Warnings; len(got) != 2 || !strings.Contains(got[1], `"/data/d" has become a symbolic link`) {
				t.Errorf("nothing warns that no node gets the files behind the link: %q", got)
			}
			a.write("upload", "new")
			want["upload"] = "new"
			must(t, a.wait(time.Minute, b))
			if got := b.contents(); !maps.Equal(got, want) {
				t.Fatalf("during the hold b has %d entries, want %d", len(got), len(want))
			}
			inSync(t, 1, b)
			if lag := a.report().Peers["b"]; lag.Changes > 0 {
				t.Errorf("a reports that b lacks %s", lag)
			}
			end(t, st, a, b)
		})
	}
}

// Unlike a link, a file has data that a wait must not give up.
func TestAWaitCoversAFileInPlaceOfAHeldDirectory(t *testing.T) {
	_, a, b := pair(t)
	linkDirectory(t, a, b)
	a.write("d", "upload")
	a.sendTo()
	if err := a.wait(200*time.Millisecond, b); err == nil {
		t.Error("the wait ends, but b lacks the file")
	}
}

// The active node cannot merge a file into a directory whose removal is held.
func TestAWaitThatFailsNamesTheHold(t *testing.T) {
	st, a, b := pair(t)
	a.writeMany("d", 50)
	a.sendTo(b)
	b.stop()
	a.write("d/0/unsent", "x")
	a.sendTo()
	a.stop()
	b.run()
	b.sendTo()
	st.activate("b", 2)
	inSync(t, 2, b)
	must(t, os.RemoveAll(b.path("d")))
	eventually(t, "the removal is held", func() bool { return len(b.report().Held) > 0 })
	a.run()
	eventually(t, "a offers its file", b.engine.isMerging)
	err := b.wait(time.Second, a)
	for _, want := range []string{"is held", "understudy files confirm /data", "understudy files refuse /data"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("the wait returns %v, want %q", err, want)
		}
	}
	_, err = b.engine.DecideRemoval(t.Context(), "/data", false)
	must(t, err)
	must(t, b.wait(time.Minute, a))
}

func TestARefusalNeedsThePlaceOfTheDirectory(t *testing.T) {
	for name, moveAway := range map[string]func(link string) error{
		"removed": os.Remove,
		"renamed": func(link string) error { return os.Rename(link, link+".link") },
	} {
		t.Run(name, func(t *testing.T) {
			_, a, b := pair(t)
			want := linkDirectory(t, a, b)
			_, err := a.engine.DecideRemoval(t.Context(), "/data", false)
			if err == nil || !strings.Contains(err.Error(), `"/data/d" is in the way`) {
				a.sendTo(b)
				t.Fatalf("the refusal returns %v, and makes %d conflict copies", err, len(a.engine.Conflicts()))
			}
			must(t, moveAway(a.path("d")))
			must(t, a.wait(time.Minute, b))
			if name == "renamed" {
				want["d.link"] = "-> " + a.path("../elsewhere")
			}
			_, err = a.engine.DecideRemoval(t.Context(), "/data", false)
			must(t, err)
			allHave(t, want, a, b)
		})
	}
}

package filesync

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

// copyFolder copies the folder with times and owners, as for a backup or a new disk.
func (s *testNode) copyFolder() {
	s.t.Helper()
	must(s.t, exec.Command("cp", "-a", s.path("."), s.path("../copy")).Run())
}

// mountCopy puts the copy in the place of the folder.
func (s *testNode) mountCopy() {
	s.t.Helper()
	must(s.t, errors.Join(os.Rename(s.path("."), s.path("../unmounted")), os.Rename(s.path("../copy"), s.path("."))))
}

// moveToCopy stops the node, and puts a new copy in the place of its folder.
func (s *testNode) moveToCopy() {
	s.t.Helper()
	s.stop()
	s.copyFolder()
	s.mountCopy()
}

// rollBack restores the copy as a snapshot of the disk does: the folder and its marker keep their
// inodes.
func (s *testNode) rollBack(newer ...string) {
	s.t.Helper()
	must(s.t, exec.Command("cp", "-a", s.path("../copy/.stfolder"), s.path(".")).Run())
	must(s.t, exec.Command("cp", "-a", s.path("../copy")+"/.", s.path(".")).Run())
	for _, name := range newer {
		must(s.t, os.Remove(s.path(name)))
	}
}

func TestASnapshotOfTheDiskRevertsNothing(t *testing.T) {
	for _, when := range []string{"on the active node", "after a failover", "on a standby that takes over"} {
		t.Run(when, func(t *testing.T) {
			st, a, b := pair(t)
			restored := a
			if when == "on a standby that takes over" {
				restored = b
			}
			a.write("x", "old")
			a.sendTo(b)
			restored.copyFolder()
			a.write("x", "new")
			a.write("later", "upload")
			a.sendTo(b)
			want := a.contents()
			restored.stop()
			if when != "on the active node" {
				st.activate("b", 2)
			}
			restored.rollBack("later")
			restored.run()
			st.recorded(t, "was replaced")
			allHave(t, want, a, b)
		})
	}
}

// zfs rollback needs no unmount.
func TestAMarkerThatGoesBackIsNoticedAtOnce(t *testing.T) {
	st, a, b := pair(t)
	a.copyFolder()
	a.write("x", "1")
	a.sendTo(b)
	a.rollBack("x")
	st.recorded(t, "was replaced")
	allHave(t, map[string]string{"x": "1"}, a, b)
}

// The application keeps writing to the old copy. It reuses a name, as a mail server does. Those
// writes must not replace what the standby has.
func TestAnOldCopyOnTheActiveNodeFailsUntilTheHandOver(t *testing.T) {
	st, a, b := pair(t)
	a.write("index", "1")
	a.copyFolder()
	a.write("index", "1 2")
	a.write("2", "acknowledged")
	a.sendTo(b)
	a.stop()
	a.mountCopy()
	a.opts.HandOverWait = time.Hour
	a.run()
	a.fails("old copy")
	a.write("index", "1 2 3")
	a.write("2", "reused")
	a.write("3", "new")
	st.handOver(b, 2)
	allHave(t, map[string]string{"index": "1 2", "2": "acknowledged", "3": "new"}, a, b)
	if got := a.kept("local", "2"); !slices.Equal(got, []string{"reused"}) {
		t.Errorf("a kept %q", got)
	}
}

func TestAnOldCopyIsRepairedWithoutAHandOver(t *testing.T) {
	for name, wait := range map[string]time.Duration{
		"none comes": time.Second, "in maintenance": time.Hour, "in a minority": time.Hour,
	} {
		t.Run(name, func(t *testing.T) {
			st, a, b := pair(t)
			a.copyFolder()
			a.write("x", "1")
			a.sendTo(b)
			a.stop()
			a.mountCopy()
			if name == "in maintenance" {
				st.change(func(v *cluster.View) { v.Info = &cluster.Info{Maintenance: &cluster.Maintenance{}} })
			}
			if name == "in a minority" {
				a.opts.Term = func() cluster.Term { return cluster.Term{ID: "1", Epoch: 1, Serving: true, Minority: true} }
			}
			a.opts.HandOverWait = wait
			a.run()
			allHave(t, map[string]string{"x": "1"}, a, b)
		})
	}
}

func TestAnOldCopyIsReportedUntilItHasCaughtUp(t *testing.T) {
	for _, end := range []string{"b returns", "b is removed", "the operator accepts it"} {
		t.Run(end, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("x", "old")
			a.copyFolder()
			a.write("x", "new")
			a.sendTo(b)
			if text := a.report().OldCopy + b.report().OldCopy; text != "" {
				t.Fatalf("a healthy pair reports %q", text)
			}
			b.stop()
			a.stop()
			a.mountCopy()
			for range 2 {
				a.stop()
				a.run()
				inSync(t, 1, a) // elections see no difference
				a.engine.folders[0].updateOldCopy(map[*replica.Peer]time.Time{})
				if r := a.report(); !strings.Contains(r.OldCopy, "Stop the application") || r.Problem != "" {
					t.Fatalf("a reports %+v", r)
				}
			}
			folder, want := a.engine.folders[0], "old"
			switch end {
			case "b returns":
				b.run()
				want = "new"
			case "b is removed":
				st.change(func(v *cluster.View) { delete(v.Nodes, "b") })
			default:
				must(t, os.Remove(folder.oldCopyFile()))
			}
			eventually(t, "the report ends", func() bool { return a.report().OldCopy == "" && !folder.isOldCopy() })
			if got := a.read("x"); got != want {
				t.Errorf("a has %q, want %q", got, want)
			}
		})
	}
}

// The standby was off when x was written, so only the replaced disk has the newer x.
func TestAWaitNamesAnOldCopyThatNoManagerCanRepair(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("x", "old")
	a.sendTo()
	a.copyFolder()
	a.write("x", "new")
	a.sendTo()
	a.swapDiskAfter("copy", b.run)
	a.write("created", "meanwhile") // it shows that the nodes have compared their indexes
	has(t, "created", "meanwhile", b)
	if err := a.wait(time.Millisecond, b); !errors.Is(err, errUnrepaired) {
		t.Errorf("the wait returns %v", err)
	}
	must(t, os.Remove(a.engine.folders[0].oldCopyFile()))
	a.sendTo(b)
	allHave(t, map[string]string{"x": "old", "created": "meanwhile"}, a, b)
}

func TestTheOnlyManagerReportsNoOldCopy(t *testing.T) {
	st, s := running(t, "a")
	a := s[0]
	a.sendTo()
	a.copyFolder()
	a.write("x", "1")
	a.sendTo()
	a.stop()
	a.mountCopy()
	a.run()
	st.recorded(t, "was replaced")
	if text := a.report().OldCopy; text != "" {
		t.Error(text)
	}
}

func TestAFolderMovesToANewDisk(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "old")
	a.write("not copied", "1")
	a.sendTo(b)
	a.moveToCopy()
	must(t, os.Remove(a.path("not copied")))
	a.write("x", "live")
	a.run()
	a.sendTo(b)
	allHave(t, map[string]string{"x": "live", "not copied": "1"}, a, b)
	if text := a.report().OldCopy; text != "" {
		t.Error(text)
	}
}

func TestAnInterruptedCopyTruncatesNothing(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "whole")
	a.sendTo(b)
	a.moveToCopy()
	must(t, os.Truncate(a.path("x"), 1))
	a.run()
	a.sendTo(b)
	if got := b.read("x"); got != "whole" {
		t.Fatalf("b has %q", got)
	}
	allHave(t, map[string]string{"x": "whole"}, a, b)
	if got := a.kept("local", "x"); !slices.Equal(got, []string{"w"}) {
		t.Errorf("a kept %q", got)
	}
}

func TestAnOldCopyBringsNoDeletedFileBack(t *testing.T) {
	_, a, b := pair(t)
	a.write("dir/x", "1")
	a.copyFolder()
	a.sendTo(b)
	must(t, os.RemoveAll(a.path("dir")))
	a.sendTo(b)
	a.stop()
	a.mountCopy()
	a.run()
	a.sendTo(b)
	allHave(t, nil, a, b)
	if got := a.kept("local", "dir/x"); !slices.Equal(got, []string{"1"}) {
		t.Errorf("a kept %q", got)
	}
}

func TestAStaleNodeWithoutItsIndexRevertsNothing(t *testing.T) {
	for _, lost := range []string{"index", "."} {
		t.Run(lost, func(t *testing.T) {
			st, a, b := pair(t)
			a.write("x", "old")
			a.write("deleted", "old")
			a.sendTo(b)
			b.stop()
			a.write("x", "new")
			must(t, os.Remove(a.path("deleted")))
			a.sendTo()
			a.stop()
			must(t, os.RemoveAll(filepath.Join(b.opts.StateDir, lost)))
			st.activate("b", 2)
			b.write("upload", "1")
			b.run()
			inSync(t, 2, b)
			a.run()
			b.sendTo(a)
			allHave(t, map[string]string{"x": "new", "upload": "1"}, a, b)
		})
	}
}

func TestTheActiveNodeLosesNoEditWithItsIndex(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "old")
	a.sendTo(b)
	b.stop()
	a.write("x", "unsent")
	a.sendTo()
	a.stop()
	must(t, os.RemoveAll(filepath.Join(a.opts.StateDir, "index")))
	a.run()
	b.run()
	has(t, "x", "unsent", b, a)
}

func TestTheOnlyManagerWaitsForNobodyAfterItLostItsIndex(t *testing.T) {
	_, s := running(t, "a")
	a := s[0]
	a.write("x", "1")
	a.sendTo()
	a.stop()
	must(t, os.RemoveAll(a.opts.StateDir))
	a.run()
	a.sendTo()
}

package filesync

import (
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/filesync/folders"
)

func TestACleanupByAgeSparesTheMarker(t *testing.T) {
	st, s := newTestNodes(t, "a", "b")
	st.activate("a", 1)
	for _, n := range s {
		n.opts.DiskTimeout = 3 * time.Second
		n.run()
	}
	inSync(t, 1, s...)
	monthAgo := time.Now().AddDate(0, -1, 0)
	for _, n := range s {
		must(t, os.Chtimes(n.path(".stfolder/data"), monthAgo, monthAgo))
		must(t, os.Chtimes(n.path(".stfolder"), monthAgo, monthAgo))
	}
	for _, n := range s {
		eventually(t, "a cleanup finds nothing on "+n.name, func() bool {
			old, err := exec.Command("find", n.path(".stfolder"), "-mtime", "+7", "-o", "-atime", "+7").Output()
			must(t, err)
			return len(old) == 0
		})
	}
}

// New times wake every program that watches the folder, such as a systemd path unit. They also make
// an edit that no scan has found look older than a lost index.
func TestAProbeLeavesFreshTimesAlone(t *testing.T) {
	_, s := running(t, "a")
	a := s[0]
	a.sendTo()
	minuteAgo := time.Now().Add(-time.Minute).Truncate(time.Second)
	names := []string{folders.MarkerDir, folders.Marker("data")}
	for _, name := range names {
		must(t, os.Chtimes(a.path(name), minuteAgo, minuteAgo))
	}
	session, _ := a.engine.folders[0].state()
	must(t, session.probeDisk())
	for _, name := range names {
		info, err := os.Lstat(a.path(name))
		must(t, err)
		if !info.ModTime().Equal(minuteAgo) {
			t.Errorf("%s has a new time", name)
		}
	}
}

// After a fault, the node writes to the marker before its first scan. That must not make the
// application's latest files look older than the lost index.
func TestAFaultAndALostIndexRevertNoNewFile(t *testing.T) {
	st, a, b := pair(t)
	a.write("x", "old")
	a.sendTo(b)
	must(t, os.Rename(b.path(".stfolder"), b.path("../marker")))
	b.write("wake", "")
	b.fails("marker")
	b.stop()
	must(t, os.Rename(b.path("../marker"), b.path(".stfolder")))
	must(t, os.Chtimes(b.path(".stfolder"), time.Time{}, time.Now().Add(-time.Hour))) // a refresh is due
	must(t, os.RemoveAll(b.opts.StateDir+"/index"))
	st.activate("b", 2)
	time.Sleep(2 * clockTick)
	b.write("x", "new")
	b.run()
	has(t, "x", "new", a, b)
}

// The node cannot tell a deleted marker from a wrong disk. The message says what its command does.
func TestDeletedMarker(t *testing.T) {
	_, a, b := pair(t)
	a.write("x", "old")
	a.sendTo(b)
	marker := a.path(folders.Marker("data"))
	must(t, os.Remove(marker))
	a.write("x", "meanwhile")
	a.write("upload", "meanwhile")
	a.fails("exclude .stfolder")
	a.fails("undoes")
	must(t, exec.Command("sh", "-c", folders.MarkerCommand(marker)).Run())
	allHave(t, map[string]string{"x": "old", "upload": "meanwhile"}, a, b)
	if got := a.kept("local", "x"); !slices.Equal(got, []string{"meanwhile"}) {
		t.Errorf("a kept %q", got)
	}
	inSync(t, 1, a, b)
	a.write("x", "meanwhile")
	has(t, "x", "meanwhile", b, a)
}

package configsync

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
)

func TestOtherContentIsReplacedAndKept(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	a.write("conf.d/x", "x", 0o644)
	a.write(".secret.swp", "an editor's", 0o600)
	must(t, os.Symlink("conf.d/x", a.path("link")))
	a.lead(1)
	b.write("secret", "its own", 0o600)
	b.write("extra/file", "only here", 0o644)
	b.write("secret.dpkg-old", "a package's", 0o644)
	reader, err := os.Open(b.path("secret"))
	must(t, err)
	defer reader.Close()

	b.follow(a)
	for name, want := range map[string]string{"secret": "one", "link": "x", "extra": "", ".secret.swp": "", "secret.dpkg-old": "a package's"} {
		b.has(name, want)
	}
	if info, err := os.Stat(b.path("secret")); err != nil || info.Mode() != 0o640 {
		t.Errorf("the mode was not copied: %v, %v", info, err)
	}
	if text, _ := io.ReadAll(reader); string(text) != "its own" {
		t.Errorf("the file was changed under its reader: %q", text)
	}
	kept := b.reported("b installed revision 2 from a of /etc/app in place of this node's own content")
	b.has(kept+"/secret", "its own")
	b.has(kept+"/extra/file", "only here")
	b.follow(a)
	if a.restarts != 0 || b.restarts != 1 || len(b.events) != 1 {
		t.Errorf("%d and %d restarts, want 0 and 1; events: %q", a.restarts, b.restarts, b.events)
	}
}

func TestEqualFilesRestartNothing(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.write("secret", "one", 0o640)
	b.follow(a)
	if why := b.Status()[0].NotCurrent(a.Status()[0].Revision); why != "" || b.restarts > 0 {
		t.Errorf("%d restarts; %s", b.restarts, why)
	}
}

func TestAPathThatIsListedAgainStartsAfresh(t *testing.T) {
	hosts := newHosts(t, "b", "c")
	b, c := hosts[0], hosts[1]
	listed := b.Paths
	for _, b.Paths = range [][]config.EtcPath{nil, listed} {
		b.restart(0)
	}
	c.write("secret", "current", 0o640)
	c.lead(5)
	c.lead(5, b)
	b.follow(c)
	c.has("secret", "current")
	b.has("secret", "current")
	if c.restarts != 0 {
		t.Errorf("the active node restarted its application: %q", c.events)
	}
}

func TestSingleFile(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	for _, h := range hosts {
		h.Paths[0].Path = "/etc/app.conf"
		h.restart(0)
		h.write("/etc/app.conf", h.Node, 0o644)
	}
	hosts[0].lead(1)
	hosts[1].follow(hosts[0])
	hosts[1].has("/etc/app.conf", "a")
	hosts[1].has(hosts[1].reported("installed"), "b")
}

func TestOldFilesOfANewActiveNodeRollNothingBack(t *testing.T) {
	hosts := newHosts(t, "a", "b", "c")
	a, b, c := hosts[0], hosts[1], hosts[2]
	b.follow(a)
	a.write("secret", "two", 0o640)
	a.lead(1)
	c.follow(a)

	b.lead(2)
	c.follow(b)
	c.has("secret", "two")
	b.lead(2, c)
	b.has("secret", "two")
	b.has(b.reported("b installed revision 2 from a")+"/secret", "one")
}

func TestNodeWithoutARevisionRollsNothingBack(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.write("secret", "the package's", 0o640)
	b.lead(2)
	a.follow(b)
	b.lead(2, a)
	a.has("secret", "one")
	b.has("secret", "one")
}

func TestEditOfOldFilesWinsAndIsReported(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	for _, text := range []string{"two", "three"} {
		a.write("secret", text, 0o640)
		a.lead(1)
	}
	b.write("secret", "edited later", 0o640)
	b.lead(2)
	a.follow(b)
	a.has("secret", "edited later")
	a.has(a.reported("in place of revision 3 from a, which b never had")+"/secret", "three")
}

func TestEditJustBeforeAHandOverIsKept(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	a.write("secret", "two", 0o640)
	a.follow(b)
	b.lead(2, a)
	b.has("secret", "two")
}

func TestEditJustBeforeAShutdownIsUndone(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	a.restart(SettleTime)
	a.write("secret", "two", 0o640)
	a.lead(1)
	b.lead(2, a)
	a.restart(0)
	a.follow(b)
	a.has("secret", "one")
	a.has(a.reported("in place of")+"/secret", "two")
}

func TestLateEditOnAFormerActiveNodeIsUndone(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	b.lead(2) // handler-runner on a is down, but its config-helper runs
	a.write("secret", "two", 0o640)
	a.restartSyncer()
	a.follow(b)
	a.has("secret", "one")
}

// In an upgrade, the new version's files appear on a standby first. It then becomes active.
func TestMaintenanceLeavesFilesAndUnitsAlone(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	a.maintenance, b.maintenance = &cluster.Maintenance{}, &cluster.Maintenance{}
	b.write("secret", "upgraded", 0o640)
	b.follow(a)
	b.lead(2, a)
	a.follow(b)
	a.has("secret", "upgraded")
	if a.restarts != 0 {
		t.Errorf("%d restarts in maintenance", a.restarts)
	}
	a.maintenance = nil
	if a.follow(b); a.restarts != 1 {
		t.Errorf("%d restarts after maintenance, want 1", a.restarts)
	}
}

func TestHalfWrittenFileStaysOnItsNode(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	a.restart(time.Hour)
	a.write("secret", "tw", 0o640)
	a.lead(1)
	a.lead(1)
	b.follow(a)
	b.has("secret", "one")
	if !a.Status()[0].Changed {
		t.Error("the change is not shown")
	}
	a.restart(0) // a power cut
	a.follow(b)
	a.has("secret", "one")
	a.has(a.reported("in place of a change on this node")+"/secret", "tw")
}

func TestDeletions(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	a.write("old", "text", 0o644)
	a.lead(1)
	b.follow(a)
	must(t, os.Remove(a.path("old")))
	a.lead(1)
	b.follow(a)
	b.has("old", "")
	for _, h := range hosts {
		h.has(h.reported("old deleted")+"/old", "text")
	}
	must(t, os.RemoveAll(a.path(".")))
	a.lead(1)
	b.follow(a)
	a.problemIs("does not exist, and the other nodes keep theirs")
	b.has("secret", "one")
}

func TestFailedRestartIsShownAndRepeated(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.broken = errors.New("the job failed")
	for range 3 {
		b.follow(a)
	}
	b.problemIs("installed, but not loaded: the job failed")
	b.reported("b has a problem with /etc/app")
	if b.restarts != 1 || len(b.events) != 2 {
		t.Errorf("%d restarts, want 1; events: %q", b.restarts, b.events)
	}
	b.broken = nil
	b.restart(0)
	b.follow(a)
	if why := b.Status()[0].NotCurrent(a.Status()[0].Revision); why != "" || b.restarts != 2 {
		t.Errorf("%d restarts, want 2; %s", b.restarts, why)
	}
}

// systemd reports success for the try-restart of a failed unit, and of one that dies just after it.
func TestFailedUnitIsAProblemUntilItRuns(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	failed := true
	b.HasFailed = func(context.Context, string) bool { return failed }
	b.follow(a)
	b.follow(a)
	b.problemIs("app.service has failed")
	b.maintenance = &cluster.Maintenance{}
	b.follow(a)
	b.problemIs("")
	b.maintenance, failed = nil, false
	b.follow(a)
	b.problemIs("")
}

func TestMaintenanceOfOneUnitKeepsEveryChangeOnAStandby(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	b.maintenance = &cluster.Maintenance{Units: []string{"worker.service"}}
	b.write("secret", "upgraded", 0o640)
	b.follow(a)
	b.has("secret", "upgraded")
	b.maintenance = nil
	b.follow(a)
	b.has("secret", "one")
}

// An earlier version saved the names as understudy.yaml had them.
func TestUnitWithAShortNameStaysDue(t *testing.T) {
	a := newHosts(t, "a")[0]
	must(t, a.store.paths[0].save(state{ConfigSnapshot: a.store.paths[0].state.ConfigSnapshot, Due: []string{"app"}}))
	a.restart(0)
	if a.lead(1); a.restarts != 1 {
		t.Errorf("%d restarts, want 1", a.restarts)
	}
}

func TestInterruptedInstallIsFinishedOnTheActiveNode(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	a.write("secret", "two", 0o640)
	a.write("url", "two", 0o640)
	a.lead(1)
	must(t, b.store.paths[0].save(state{ConfigSnapshot: a.store.paths[0].state.ConfigSnapshot, Pending: true}))
	b.write("secret", "two", 0o640)
	b.write(tempName, "tw", 0o600)
	b.restart(0)
	b.lead(2)
	b.has("url", "two")
	b.has(tempName, "")
	b.reported("b installed revision 2 from a")
}

// An application that rewrites its files when it starts must not be restarted without end.
func TestFilesThatKeepChangingOnAStandby(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	for i := range 10 {
		b.write("secret", fmt.Sprint(i), 0o640)
		b.follow(a)
	}
	b.problemIs("keeps changing")
	if b.restarts != 1+maxReverts {
		t.Errorf("%d restarts", b.restarts)
	}
	b.lead(2)
	b.has("secret", "one")
}

func TestOldVersionsAreDeleted(t *testing.T) {
	a := newHosts(t, "a")[0]
	for i := range keptVersions + 3 {
		a.write("secret", fmt.Sprint(i), 0o640)
		a.lead(1)
	}
	a.has(a.reported("recorded")+"/secret", fmt.Sprint(keptVersions+1))
	if left, err := os.ReadDir(filepath.Join(a.layout.ConfigVersions(), app)); len(left) != keptVersions {
		t.Errorf("%d versions, %v", len(left), err)
	}
}

// b misses the second of three revisions. c has recorded one that lost.
func TestRevisionAt(t *testing.T) {
	hosts := newHosts(t, "a", "b", "c")
	a, b, c := hosts[0], hosts[1], hosts[2]
	b.follow(a)
	c.follow(a)
	a.write("secret", "two", 0o640)
	a.lead(2)
	c.write("secret", "lost", 0o640)
	c.lead(1)
	at := time.Now()
	a.write("secret", "three", 0o640)
	a.lead(2)
	b.follow(a)
	c.follow(a)
	for h, want := range map[*host]string{a: "two, then 3", b: "one, then 3", c: "one, then 3"} {
		found, next, err := RevisionAt(h.layout, app, at)
		must(t, err)
		secret, _ := files(found.Files).find("secret")
		if got := fmt.Sprintf("%s, then %d", secret.Content, next.Number); got != want {
			t.Errorf("%s: %s, want %s", h.Node, got, want)
		}
	}
}

func TestAnEmptyFolderIsNoContentOfTheNode(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	must(t, os.Mkdir(b.path("."), 0o755))
	b.follow(a)
	b.has("secret", "one")
	b.reported("b installed revision 1 from a of /etc/app (secret)")
}

package configsync

import (
	"os"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// upgradedStandby returns an active node and a standby in maintenance. A package has changed, added
// and deleted files on the standby.
func upgradedStandby(t *testing.T) (a, b *host) {
	hosts := newHosts(t, "a", "b")
	a, b = hosts[0], hosts[1]
	for _, name := range []string{"main.conf", "obsolete", "dir/old", "dir.conf", "-first"} {
		a.write(name, "v1", 0o644)
	}
	a.lead(1)
	b.follow(a)
	a.maintenance, b.maintenance = &cluster.Maintenance{}, &cluster.Maintenance{}
	b.write("main.conf", "v2", 0o644)
	b.write("dir/new", "v2", 0o644)
	must(t, os.Remove(b.path("obsolete")))
	b.follow(a)
	return a, b
}

func TestARevisionInMaintenanceKeepsChangesToOtherFiles(t *testing.T) {
	a, b := upgradedStandby(t)
	a.write("secret", "two", 0o640)
	a.write("added", "two", 0o640)
	must(t, os.Remove(a.path("dir/old")))
	a.lead(1)
	b.follow(a)
	b.problemIs("")
	b.reported("its changes to other files stay")
	b.lead(2, a)
	a.follow(b)
	for _, h := range []*host{a, b} {
		for name, want := range map[string]string{
			"main.conf": "v2", "dir/new": "v2", "obsolete": "", "secret": "two", "added": "two", "dir/old": "",
		} {
			h.has(name, want)
		}
	}
}

func TestARevisionInMaintenanceWinsForTheSameFile(t *testing.T) {
	a, b := upgradedStandby(t)
	a.write("main.conf", "edited", 0o644)
	a.lead(1)
	b.follow(a)
	b.has("main.conf", "edited")
	b.has("dir/new", "v2")
	b.has(b.reported("(main.conf)")+"/main.conf", "v2")
	b.maintenance = nil
	b.follow(a)
	b.has("dir/new", "")
}

func TestARevisionInMaintenanceReplacesChangesThatDoNotFit(t *testing.T) {
	a, b := upgradedStandby(t)
	must(t, os.RemoveAll(a.path("dir")))
	must(t, os.Symlink("..", a.path("dir")))
	a.lead(1)
	b.follow(a)
	b.problemIs("")
	b.has("dir/new", "")
	b.has(b.reported("in place of this node's own content")+"/dir/new", "v2")
}

// What an interrupted install has written must not pass for the standby's own change.
func TestAnInterruptedInstallInMaintenanceKeepsOnlyOwnChanges(t *testing.T) {
	a, b := upgradedStandby(t)
	a.write("secret", "two", 0o640)
	a.lead(1)
	must(t, b.store.paths[0].accept([]cluster.ConfigSnapshot{a.store.paths[0].state.ConfigSnapshot}, nil))
	b.write("secret", "two", 0o640)
	b.restart(0)
	a.write("secret", "one", 0o640)
	a.lead(1)
	b.follow(a)
	b.has("secret", "one")
	b.has("main.conf", "v2")
}

func TestARevisionWithTheSameFilesKeepsChangesInMaintenance(t *testing.T) {
	a, b := upgradedStandby(t)
	for _, text := range []string{"two", "one"} {
		a.write("secret", text, 0o640)
		a.lead(1)
	}
	b.follow(a)
	b.has("main.conf", "v2")
}

// The new active node records its own changes in a later epoch, before it learns of the edit.
func TestAnEditJustBeforeAHandOverLosesToOwnChangesButIsKept(t *testing.T) {
	a, b := upgradedStandby(t)
	a.write("secret", "two", 0o640)
	b.lead(2, a)
	a.follow(b)
	a.maintenance = nil
	a.follow(b)
	a.has("secret", "one")
	a.has(a.reported("(secret)")+"/secret", "two")
}

// A package was installed without maintenance, until the standby gave up undoing its changes.
func TestMaintenanceKeepsAChangeThatAStandbyHasNotUndoneYet(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	for range maxReverts + 1 {
		b.write("secret", "half upgraded", 0o640)
		b.follow(a)
	}
	b.problemIs("keeps changing")
	a.maintenance, b.maintenance = &cluster.Maintenance{}, &cluster.Maintenance{}
	b.write("secret", "upgraded", 0o640)
	b.restart(0) // as the problem advises
	b.follow(a)
	b.problemIs("")
	b.has("secret", "upgraded")
	b.maintenance = nil
	b.follow(a)
	b.has("secret", "one")
}

// An operator makes room on a full disk by deleting the versions.
func TestADeletedVersionIsKeptAgain(t *testing.T) {
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	b.follow(a)
	for range 2 {
		must(t, os.RemoveAll(b.layout.ConfigVersions()))
		b.write("secret", "edited", 0o640)
		b.follow(a)
		b.has(b.reported("in place of")+"/secret", "edited")
	}
}

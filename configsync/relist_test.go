package configsync

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// relist removes the path from understudy.yaml, writes the secret unless that is empty, and lists
// the path again.
func (h *host) relist(secret string) {
	listed := h.Paths
	h.Paths = nil
	h.restart(0)
	h.restart(0) // the second start must not forget more
	if secret != "" {
		h.write("secret", secret, 0o640)
	}
	h.Paths = listed
	h.restart(0)
}

// atRevisionTwo returns three hosts with the secret "two". The first one is active in epoch 1.
func atRevisionTwo(t *testing.T) (a, b, c *host) {
	hosts := newHosts(t, "a", "b", "c")
	a, b, c = hosts[0], hosts[1], hosts[2]
	a.write("secret", "two", 0o640)
	a.lead(1)
	b.follow(a)
	c.follow(a)
	return a, b, c
}

func TestEditOfAnUnlistedPathSurvivesTheReturnOfAManager(t *testing.T) {
	a, b, c := atRevisionTwo(t)
	a.relist("rotated")
	b.relist("")
	a.lead(1, b)
	b.follow(a)
	a.lead(1, b, c)
	c.follow(a)
	for _, h := range []*host{a, b, c} {
		h.has("secret", "rotated")
	}
	c.reported("c installed revision 3 from a of /etc/app (secret)")
	if a.restarts != 0 {
		t.Errorf("the active node restarted its application: %q", a.events)
	}
}

func TestEditOfAPathThatOnlyTheActiveNodeUnlistedSurvives(t *testing.T) {
	a, b, c := atRevisionTwo(t)
	a.relist("rotated")
	c.relist("")
	a.restart(time.Hour)
	// The role has changed during the fetch.
	_, err := a.store.Step(t.Context(), Round{Offers: []cluster.ConfigSnapshot{b.store.paths[0].state.ConfigSnapshot}})
	must(t, err)
	a.lead(1, b) // the files have not settled
	c.follow(a)
	if got := c.Status()[0].Revision; got.ID != "" {
		t.Errorf("the active node offered %s", got)
	}
	a.restart(0)
	a.lead(1, b)
	b.follow(a)
	a.has("secret", "rotated")
	b.has("secret", "rotated")
}

// c's files changed while it was a standby. It lists the path again while it reaches no manager.
func TestChangeOfAnUnlistedPathLosesToAMissedRevision(t *testing.T) {
	for _, epoch := range []cluster.Epoch{1, 2} {
		a, _, c := atRevisionTwo(t)
		a.write("secret", "three", 0o640)
		a.lead(epoch)
		c.relist("its own")
		c.lead(3)
		a.follow(c)
		c.lead(3, a)
		a.has("secret", "three")
		c.has("secret", "three")
	}
}

func TestOldFilesOfAPathThatIsListedAgainRollNothingBack(t *testing.T) {
	a, b, c := atRevisionTwo(t)
	a.write("secret", "three", 0o640)
	a.lead(1)
	b.relist("")
	b.lead(2)
	b.lead(2, a)
	b.has("secret", "three")
	c.relist("its own")
	c.lead(3, a)
	c.has("secret", "three")
}

func TestEditOfAnUnlistedPathOnAStandbyIsUndone(t *testing.T) {
	a, b, _ := atRevisionTwo(t)
	b.relist("its own")
	a.lead(1, b)
	b.follow(a)
	a.has("secret", "two")
	b.has("secret", "two")
}

func TestUnfinishedInstallOfAnUnlistedPathIsNoEdit(t *testing.T) {
	a, b, _ := atRevisionTwo(t)
	a.write("secret", "three", 0o640)
	a.lead(1)
	must(t, b.store.paths[0].accept([]cluster.ConfigSnapshot{a.store.paths[0].state.ConfigSnapshot}, nil))
	b.relist("")
	b.lead(2, a)
	b.has("secret", "three")
}

func TestNoContentOfAnUnlistedPathStaysInTheRevisions(t *testing.T) {
	a, _, _ := atRevisionTwo(t)
	a.relist("")
	text, err := os.ReadFile(stateFile(a.layout, app))
	if strings.Contains(string(text), `"content"`) {
		t.Errorf("the state is %s, %v", text, err)
	}
	if found, _, err := RevisionAt(a.layout, app, time.Now()); err != nil || found.Revision.ID != "" {
		t.Errorf("a restore would take %s, %v", found.Revision, err)
	}
}

package filesync

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// syncTop does at once what a node does every second.
func (s *testNode) syncTop() {
	session, _ := s.engine.folders[0].state()
	must(s.t, session.syncTop())
}

func (s *testNode) hasTopMode(want os.FileMode) {
	s.t.Helper()
	info, err := os.Stat(s.path("."))
	must(s.t, err)
	if info.Mode().Perm() != want {
		s.t.Errorf("the folder on %s is %v, want %v", s.name, info.Mode(), want)
	}
}

func TestOnlyTheActiveManagerSetsTheTop(t *testing.T) {
	st, s := newTestNodes(t, "a", "b", "runner")
	a, b, runner := s[0], s[1], s[2]
	st.activate("a", 1)
	must(t, os.MkdirAll(a.path("."), 0o750))
	for _, x := range s {
		x.run()
	}
	inSync(t, 1, s...)
	a.sendTo(b, runner)
	runner.hasTopMode(0o750)
	must(t, os.Chmod(b.path("."), 0o777))
	b.syncTop()
	b.hasTopMode(0o750)

	st.activate("runner", 2) // a forged key
	eventually(t, "b has the view", func() bool { return b.report().Epoch == 2 })
	must(t, os.Chmod(runner.path("."), 0o777))
	eventually(t, "the offer arrives", func() bool {
		offer, _ := b.engine.folders[0].peerTop("runner")
		return offer.Mode == 0o777
	})
	b.syncTop()
	b.hasTopMode(0o750)
}

// The active node loses its disk, and the operator creates the folder and its marker again.
func TestTopOfAnotherDiskDoesNotSpread(t *testing.T) {
	_, a, b := pair(t)
	must(t, os.Chmod(a.path("."), 0o750))
	a.sendTo(b)
	a.stop()
	must(t, errors.Join(os.Rename(a.path("."), a.path("../lost")), os.Mkdir(a.path("."), 0o755)))
	a.run()
	a.fails("is missing")
	a.hasTopMode(0o755)
	b.syncTop()
	b.hasTopMode(0o750)

	marker := a.path(a.engine.folders[0].marker())
	must(t, errors.Join(os.Mkdir(filepath.Dir(marker), 0o755), os.WriteFile(marker, nil, 0o644)))
	inSync(t, 1, a, b)
	a.sendTo(b)
	a.hasTopMode(0o750)
	b.hasTopMode(0o750)
}

func TestUnknownOwnerOfTheTop(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, a, b := pair(t)
	a.setUsers(map[string]int{"anna": 1003, "bob": 1005})
	b.setUsers(map[string]int{"bob": 1003})
	must(t, os.Chown(a.path("."), 1003, 50))
	a.sendTo(b)
	if warnings := fmt.Sprint(b.report().Warnings); !strings.Contains(warnings, `create the user "anna" on b`) {
		t.Errorf("b warns of %s", warnings)
	}
	st.activate("b", 2)
	inSync(t, 2, a, b)
	b.sendTo(a)
	b.setUsers(map[string]int{"bob": 1003, "anna": 1004})
	b.sendTo(a)
	a.hasOwner(".", "1003:50 755")
	b.hasOwner(".", "1004:50 755")
}

func TestTopInARollingUpgrade(t *testing.T) {
	f, mine := &folder{}, top{Mode: 0o750, Owner: &cluster.FileOwner{User: "app", UID: 7}}
	role := roleState{epoch: 3, roleHistory: roleHistory{Unmerged: map[string]takeover{"a": {Epoch: 2}, "b": {Epoch: 3}}}}
	f.indexLost.Store(true)
	if _, found := topOf(f.label(role, true)); found {
		t.Error("the label of an older version has a top")
	}
	f.top.Store(&localTop{top: mine})
	label, epoch := f.label(role, true), 0
	if _, err := fmt.Sscanf(label, "ready in epoch %d", &epoch); err != nil || epoch != 3 || !strings.HasSuffix(label, ", index lost") {
		t.Errorf("an older version cannot read %q: %v", label, err)
	}
	if got, found := topOf(label); !found || !got.matches(mine) {
		t.Errorf("%q has the top %+v", label, got)
	}
	if got := fmt.Sprint(unmergedOf(label)); got != "map[a:2 b:3]" {
		t.Errorf("%q has the unmerged nodes %s", label, got)
	}
}

package filesync

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/accounts"
)

// setUsers replaces the users of a node until it stops. Its groups have no names. root stays,
// because it owns the folder itself.
func (s *testNode) setUsers(users map[string]int) {
	users["root"] = 0
	o := s.engine.owners
	o.mu.Lock()
	defer o.mu.Unlock()
	o.expires = time.Time{}
	o.findNames = func(uid, gid int) *cluster.FileOwner {
		owner := &cluster.FileOwner{UID: uid, GID: gid}
		for name, number := range users {
			if number == uid {
				owner.User = name
			}
		}
		return owner
	}
	o.findNumbers = func(owner cluster.FileOwner) accounts.Numbers {
		if uid, known := users[owner.User]; known {
			return accounts.Numbers{UID: uid, GID: owner.GID}
		}
		return accounts.Numbers{UID: owner.UID, GID: owner.GID, UnknownUser: owner.User != ""}
	}
}

// owner returns the owner and the mode of a name, as in "0:0 755".
func (s *testNode) owner(name string) string {
	var stat syscall.Stat_t
	must(s.t, syscall.Lstat(s.path(name), &stat))
	return fmt.Sprintf("%d:%d %o", stat.Uid, stat.Gid, stat.Mode&0o7777)
}

func (s *testNode) hasOwner(name, want string) {
	s.t.Helper()
	if got := s.owner(name); got != want {
		s.t.Errorf("%s on %s is %s, want %s", name, s.name, got, want)
	}
}

func (s *testNode) fullScan() {
	session, _ := s.engine.folders[0].state()
	_, err := session.rescan()
	must(s.t, err)
}

// annasFiles returns a pair in which only a knows anna. On b, her number is that of bob.
func annasFiles(t *testing.T) (st *store, a, b *testNode) {
	st, a, b = pair(t)
	a.setUsers(map[string]int{"anna": 1003, "bob": 1005})
	b.setUsers(map[string]int{"bob": 1003})
	a.write("dir/x", "1")
	must(t, os.Symlink("x", a.path("dir/link")))
	for _, name := range []string{"dir", "dir/x", "dir/link"} {
		must(t, os.Lchown(a.path(name), 1003, 50))
	}
	a.sendTo(b)
	return st, a, b
}

func TestOwnerIsRepairedOnceItsNameIsKnown(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := annasFiles(t)
	b.stop()
	b.run()
	inSync(t, 1, b)
	if r := b.report(); !r.KeepsUp() || b.read("dir/x") != "1" || !strings.Contains(fmt.Sprint(r.Warnings), `create the user "anna" on b`) {
		t.Errorf("b has %v, and reports %+v", b.contents(), r)
	}
	if !b.report().UnknownOwners {
		t.Error("b would save anna's files as bob's")
	}
	b.setUsers(map[string]int{"bob": 1003, "anna": 1004})
	b.fullScan()
	b.hasOwner("dir", "1004:50 755")
	b.hasOwner("dir/x", "1004:50 644")
	b.hasOwner("dir/link", "1004:50 777")
	if r := b.report(); r.Complete != cluster.Yes || r.UnknownOwners || len(r.Warnings)+len(a.report().Warnings) > 0 {
		t.Errorf("b reports %+v, and a warns of %q", r, a.report().Warnings)
	}
}

func TestUnknownOwnerSurvivesAFailover(t *testing.T) {
	if !isRoot(t) {
		return
	}
	st, a, b := annasFiles(t)
	st.activate("b", 2)
	inSync(t, 2, a, b)
	must(t, os.Chown(b.path("dir"), -1, 51))
	b.sendTo(a)
	a.hasOwner("dir", "1003:51 755")

	b.setUsers(map[string]int{"bob": 1003, "anna": 1004})
	must(t, os.WriteFile(b.path("dir/x"), []byte("before the repair"), 0))
	b.sendTo(a)
	a.hasOwner("dir/x", "1003:50 644")

	b.fullScan()
	b.hasOwner("dir/x", "1004:50 644")
	must(t, errors.Join(os.Chown(b.path("dir/x"), 1003, -1), b.wait(time.Minute, a))) // now it means bob
	b.fullScan()
	a.hasOwner("dir/x", "1005:50 644")
	b.hasOwner("dir/x", "1003:50 644")
}

// The guide's steps for a user who gets another number on one host.
func TestChownFollowsANewNumber(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := annasFiles(t)
	b.setUsers(map[string]int{"anna": 1004})
	b.fullScan()
	b.setUsers(map[string]int{"anna": 1006})
	b.fullScan()
	b.hasOwner("dir/x", "1004:50 644")

	must(t, os.Chown(b.path("dir/x"), 1006, -1))
	b.fullScan()
	a.sendTo(b)
	a.hasOwner("dir/x", "1003:50 644")
	b.hasOwner("dir/x", "1006:50 644")
	if b.engine.folders[0].entry("dir/x").Unversioned() {
		t.Error("b takes the chown for a change")
	}
}

// The guide's steps for files that are older than their user.
func TestTwoChownsGiveANumberItsName(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	chown := func(uid int) {
		must(t, os.Chown(a.path("x"), uid, 50))
		a.sendTo(b)
	}
	a.setUsers(map[string]int{})
	a.write("x", "1")
	chown(1003)
	a.setUsers(map[string]int{"anna": 1003})
	b.setUsers(map[string]int{"anna": 1004})
	a.fullScan()
	chown(1003)
	b.fullScan()
	b.hasOwner("x", "1003:50 644")

	chown(0)
	chown(1003)
	b.hasOwner("x", "1004:50 644")
}

func TestRenamedUserKeepsItsFiles(t *testing.T) {
	if !isRoot(t) {
		return
	}
	_, a, b := pair(t)
	a.setUsers(map[string]int{"anna": 1003})
	b.setUsers(map[string]int{"anna": 1004, "bob": 1003})
	a.write("x", "1")
	must(t, errors.Join(os.Chown(a.path("."), 1003, 50), os.Chown(a.path("x"), 1003, 50)))
	a.sendTo(b)

	a.setUsers(map[string]int{"anne": 1003})
	b.setUsers(map[string]int{"anne": 1004, "bob": 1003})
	must(t, os.WriteFile(a.path("x"), []byte("2"), 0))
	a.sendTo(b)
	b.sendTo() // b checks the owner of the folder
	b.hasOwner("x", "1004:50 644")
	b.hasOwner(".", "1004:50 755")
	if warnings := b.report().Warnings; len(warnings) > 0 {
		t.Errorf("b warns of %q", warnings)
	}
}

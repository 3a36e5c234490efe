package filesync

import (
	"crypto/sha256"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// rot gives a file of a stopped node other data, under a stamp that its index knows.
func (s *testNode) rot(name, text string) {
	s.t.Helper()
	s.write(name, text)
	root, err := tree.OpenExactly(s.path("."))
	must(s.t, err)
	defer root.Close()
	info, err := root.Stat(name)
	must(s.t, err)
	x, err := openIndex(stateDir(s.opts.StateDir), "data")
	must(s.t, err)
	defer x.close()
	entries, err := x.load()
	must(s.t, err)
	for _, e := range entries {
		if e.Name == name {
			e.Stamp = stampOf(info)
		}
	}
	must(s.t, x.save(entries, generation{}))
}

func TestADamagedFileIsNamed(t *testing.T) {
	for want, remedy := range map[string]func(a *testNode) error{
		"good": func(a *testNode) error { return os.WriteFile(a.path("photo"), []byte("good"), 0o644) },
		"g00d": func(a *testNode) error { return os.Chtimes(a.path("photo"), time.Now(), time.Now()) },
	} {
		t.Run(want, func(t *testing.T) {
			st, a, b := pair(t)
			b.stop()
			a.write("photo", "good")
			a.sendTo()
			a.stop()
			a.rot("photo", "g00d")
			a.run()
			b.run()
			const text = `a cannot send 1 file, such as "/data/photo"`
			st.recorded(t, text)
			r := a.report()
			if !strings.Contains(strings.Join(r.Warnings, ""), text) || r.Problem != "" || r.Broken || r.Complete != cluster.Yes {
				t.Errorf("a must warn, and do no more: %+v", r)
			}
			// Writes through mmap look the same, and deleting such a file would break its program.
			if !strings.Contains(strings.Join(r.Warnings, ""), "mmap") {
				t.Errorf("the warning blames only the disk: %q", r.Warnings)
			}
			if err := a.wait(200*time.Millisecond, b); err == nil || b.read("photo") != "-" {
				t.Errorf("the wait returns %v, and b has %q", err, b.read("photo"))
			}
			if got := a.engine.describeLag([]string{"b"}); !strings.Contains(got, text) {
				t.Errorf("a wait fails with %q", got)
			}
			must(t, remedy(a))
			a.sendTo(b)
			if got, warnings := b.read("photo"), a.report().Warnings; got != want || len(warnings) > 0 {
				t.Errorf("b has %q, and a warns %q", got, warnings)
			}
		})
	}
}

// A runner can read the damaged data, so it can ask for the block by its new hash, or by none.
func TestARunnerCannotHideDamage(t *testing.T) {
	_, a, b := pair(t)
	b.stop()
	a.write("photo", "good")
	a.sendTo()
	a.stop()
	a.rot("photo", "g00d")
	a.run()
	a.sendTo()
	eventually(t, "a knows that it is active", func() bool { return a.engine.folders[0].applyRole() == "a" })
	good, damaged := sha256.Sum256([]byte("good")), sha256.Sum256([]byte("g00d"))
	for _, hash := range [][]byte{good[:], damaged[:], nil} {
		_, err := a.engine.folders[0].readForPeer("photo", &protocol.Request{Size: 4, Hash: hash})
		must(t, err)
		if len(a.engine.damageConditions()) != 1 {
			t.Fatalf("a does not warn after a request for the hash %x", hash)
		}
	}
}

// The former active node offers a file that its disk cannot deliver. Another standby has it too.
func TestFileIsFetchedFromAnotherPeer(t *testing.T) {
	st, a, b, c := trio(t)
	a.sendTo(b, c)
	b.stop()
	a.write("photo", "good")
	a.sendTo(c)
	a.stop()
	c.stop()
	a.rot("photo", "g00d")
	st.activate("b", 2)
	a.run()
	b.run()
	eventually(t, "b has a's index", func() bool { return b.engine.comparePeers()["a"].ready })
	c.run()
	eventually(t, "b has the file", func() bool { return b.read("photo") == "good" })
}

// A peer can ask for a file just after its removal, which keeps the blocks until it is confirmed.
func TestARemovedFileIsNotDamaged(t *testing.T) {
	_, a, b := pair(t)
	a.writeMany("d", 50)
	a.sendTo(b)
	must(t, os.Rename(a.path("d"), a.path("../trash")))
	a.sendTo()
	const name = "d/0/0"
	hash := sha256.Sum256([]byte(name))
	if _, err := a.engine.folders[0].readForPeer(name, &protocol.Request{Size: len(name), Hash: hash[:]}); err == nil {
		t.Fatal("a removed file was read")
	}
	if got := a.engine.damageConditions(); len(got) > 0 {
		t.Errorf("a warns: %s", got[0].message)
	}
}

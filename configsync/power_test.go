package configsync

import (
	"os"
	"testing"

	"github.com/understudy-ha/understudy/test/powercut"
)

func TestARecordedEditSurvivesAPowerCut(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	hosts := newHosts(t, "a", "b")
	a, b := hosts[0], hosts[1]
	etc := powercut.NewDisk(t, a.path("/etc"))
	for name, edit := range map[string]func(){
		"overwrite": func() { a.write("secret", "two", 0o640) },
		"create":    func() { a.write("dir/new", "new", 0o644) },
		"link":      func() { must(t, os.Symlink("nowhere", a.path("link"))) },
		"remove":    func() { must(t, os.Remove(a.path("old"))) },
	} {
		a.write("secret", "one", 0o640)
		a.write("old", "old", 0o644)
		etc.Sync()
		a.lead(1)
		edit()
		a.lead(1)
		a.problemIs("")
		want := a.Status()[0].Revision.Number

		etc.CutPower()
		a.restart(0)
		a.lead(1)
		b.follow(a)
		if got := b.Status()[0].Revision.Number; got != want {
			t.Errorf("%s: b has revision %d, want %d: %s", name, got, want, b.events[len(b.events)-1])
		}
	}
}

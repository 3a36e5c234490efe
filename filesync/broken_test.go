package filesync

import (
	"os"
	"testing"
	"time"
)

// A standby cannot compare its files with a broken folder. So the hand-over from such a folder
// depends on what the active node reports about the standby.
func TestABrokenFolderStillKnowsWhatAPeerLacks(t *testing.T) {
	_, a, b := pair(t)
	a.sendTo(b)
	b.stop()
	a.writeMany("uploads", 500)
	must(t, a.wait(time.Minute))
	marker := a.path(a.engine.folders[0].marker())
	must(t, os.Rename(marker, marker+".away"))
	eventually(t, "a is broken", func() bool { return a.report().Broken })

	b.run()
	eventually(t, "a has b's index", func() bool { return a.engine.comparePeers()["b"].ready })
	if lag := a.report().Peers["b"]; lag.Files != 500 {
		t.Errorf("a reports that b lacks %+v, want 500 files", lag)
	}

	// After a boot without the folder, any standby is better.
	a.stop()
	a.run()
	eventually(t, "a reports b", func() bool {
		r := a.report()
		lag, compared := r.Peers["b"]
		return r.Broken && compared && lag.Changes == 0
	})
}

package filesync

import (
	"sync"
	"testing"
	"time"
)

// In a pause, a term continues after a boot. Another node then takes over during the first scan.
func TestATermThatOutlivesABootKeepsItsUploads(t *testing.T) {
	st, a, b := pair(t)
	a.shutDown()
	a.opts.LateWrites = time.Minute
	a.write("early", "1")
	index, err := openIndex(stateDir(a.opts.StateDir), "data") // delays the first scan
	must(t, err)
	a.run()
	f := a.engine.folders[0]
	f.updatingTop.Lock() // keeps that scan from ending
	endScan := sync.OnceFunc(f.updatingTop.Unlock)
	t.Cleanup(endScan)
	index.close()
	eventually(t, "a is active, and has listed the folder", func() bool {
		return f.applyRole() == "a" && f.entry("early").Size > 0
	})

	a.write("upload", "2")
	st.activate("b", 2)
	eventually(t, "a knows its successor", func() bool { return f.applyRole() == "b" })
	endScan()
	a.sendTo(b)
	if got := b.read("upload"); got != "2" {
		t.Errorf("b has %q, want the upload", got)
	}
}

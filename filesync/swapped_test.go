package filesync

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// swapFolders restarts two nodes with each other's disk.
func swapFolders(a, b *testNode) {
	a.stop()
	b.stop()
	temp := a.path("../swapping")
	must(a.t, errors.Join(os.Rename(a.path("."), temp), os.Rename(b.path("."), a.path(".")), os.Rename(temp, b.path("."))))
	a.run()
	b.run()
}

// The standby went down first, so only the active node's disk has the last files.
func TestSwappedDisksLoseNothing(t *testing.T) {
	_, a, b := pair(t)
	a.write("edited", "old")
	a.sendTo(b)
	b.stop()
	a.write("edited", "new")
	a.write("upload", "only here")
	a.sendTo()
	want := a.contents()

	swapFolders(a, b)
	a.fails(`belongs to the node "b"`)
	b.fails(`belongs to the node "a"`)
	time.Sleep(2 * clockTick)
	a.write("stray", "meanwhile")
	eventually(t, "a lists what the application writes", func() bool {
		warnings := fmt.Sprint(a.report().Warnings)
		return strings.Contains(warnings, "lacks 1 file") && strings.Contains(warnings, `"stray"`)
	})

	swapFolders(a, b)
	allHave(t, want, a, b)
}

func TestACopyFromAnotherNode(t *testing.T) {
	for _, how := range []string{"the operator accepts it", "the folder is new on the node"} {
		t.Run(how, func(t *testing.T) {
			_, a, b := pair(t)
			a.write("x", "old")
			a.sendTo(b)
			b.stop()
			a.copyFolder()
			must(t, os.Rename(a.path("../copy"), b.path("../copy")))
			b.mountCopy()
			a.write("x", "new")
			if how == "the operator accepts it" {
				b.run()
				b.fails("belongs to the node")
				_, problem := b.engine.folders[0].state()
				_, command, _ := strings.Cut(problem.Error(), "run: ")
				must(t, exec.Command("sh", "-c", command).Run())
			} else {
				must(t, os.RemoveAll(b.opts.StateDir))
				b.run()
			}
			allHave(t, map[string]string{"x": "new"}, a, b)
		})
	}
}

// cp -a keeps the marker's time, but gives each file a new ctime.
func TestAnEarlierCopyFromAnotherNodeHasNoStrays(t *testing.T) {
	_, a, b := pair(t)
	a.write("copied", "old")
	a.sendTo(b)
	a.stop()
	time.Sleep(2 * clockTick)
	b.copyFolder()
	time.Sleep(2 * clockTick)
	a.run()
	a.sendTo(b)
	a.stop()
	must(t, os.Rename(b.path("../copy"), a.path("../copy")))
	a.mountCopy()
	a.run()
	a.fails("belongs to the node")
	if listed := a.engine.folders[0].strayConditions(); len(listed) > 0 {
		t.Errorf("the application has written nothing, but: %s", listed[0].message)
	}
}

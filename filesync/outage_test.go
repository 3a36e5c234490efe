package filesync

import (
	"errors"
	"maps"
	"os"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// A node misses changes, and keeps their previous versions only when it is back.
func TestRestoreAfterAnOutage(t *testing.T) {
	st, a, b := pair(t)
	for _, name := range []string{"d/intact", "d/lost", "d/removed"} {
		a.write(name, "monday")
	}
	a.sendTo(b)
	monday := time.Now()
	a.stop()
	st.activate("b", 2)
	inSync(t, 2, b)
	b.write("d/intact", "tuesday")
	b.write("d/lost", "tuesday")
	must(t, os.Remove(b.path("d/removed")))
	b.sendTo()
	time.Sleep(time.Second) // versions are dated to the second
	wednesday := time.Now()
	b.stop() // the times must survive that
	b.run()
	a.run()
	inSync(t, 2, b, a)
	b.sendTo(a)
	must(t, os.Remove(b.path("d/lost")))
	b.sendTo(a)

	kept, err := a.engine.Versions("/data/d")
	must(t, err)
	for at, want := range map[time.Time]map[cluster.FilePath]int{
		monday:    {"/data/d/intact": len("monday"), "/data/d/lost": len("monday"), "/data/d/removed": len("monday")},
		wednesday: {"/data/d/lost": len("tuesday")},
	} {
		between, _ := backups.FilesAt(at, backups.Listing{}, backups.Listing{At: time.Now()},
			backups.Versions{Kept: kept, Folders: []cluster.FilePath{"/data"}, Reach: true})
		for command, chosen := range map[string][]cluster.FileVersion{
			"files restore": cluster.VersionsToRestore(kept, "/data/d", at), "restore": between,
		} {
			got := map[cluster.FilePath]int{}
			for _, v := range chosen {
				got[v.Path] = int(v.Size)
			}
			if !maps.Equal(got, want) {
				t.Errorf("%s chooses the sizes %v, want %v", command, got, want)
			}
		}
	}
}

// The active node reads a change late, as it does with a large file. Its version must not look
// current until then. But a file that came with its directory is younger than its own ctime.
func TestRestoreAfterALateScan(t *testing.T) {
	_, a, b := pair(t)
	a.write("d/file", "old")
	a.write("swapped/file", "old")
	a.sendTo(b)
	a.stop()
	a.write("d/file", "newer")
	a.write("next/file", "newer")
	time.Sleep(1100 * time.Millisecond) // versions are dated to the second
	at := time.Now()
	time.Sleep(2 * clockTick)
	must(t, errors.Join(os.RemoveAll(a.path("swapped")), os.Rename(a.path("next"), a.path("swapped"))))
	a.run()
	inSync(t, 1, a, b)
	a.sendTo(b)

	kept, err := b.engine.Versions("/data")
	must(t, err)
	if got := cluster.VersionsToRestore(kept, "/data", at); len(got) != 1 || got[0].Path != "/data/swapped/file" {
		t.Errorf("a restore takes the versions %v, want only that of swapped/file", got)
	}
}

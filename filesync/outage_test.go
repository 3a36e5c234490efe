package filesync

import (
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

package backups

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestVersionsReach(t *testing.T) {
	_, v := trio()
	if !VersionsReach(v, nil, minute(-60), noon) || VersionsReach(v, nil, noon.AddDate(0, 0, -8), noon) {
		t.Error("a trio has the versions of seven days")
	}
	if !VersionsReach(v, []string{"c"}, minute(-60), noon) || VersionsReach(v, []string{"b", "c"}, minute(-60), noon) {
		t.Error("a trio has them after one manager has joined, but not after two")
	}
	if v.Nodes = map[string]cluster.Node{"a": v.Nodes["a"]}; VersionsReach(v, nil, minute(-60), noon) {
		t.Error("a single manager has no versions")
	}
}

func TestUnkept(t *testing.T) {
	type files = []cluster.FileVersion
	before := Listing{At: minute(10), Files: files{
		file("/etc/config", 1, 0), file("/f/dir/", 1, 0), file("/f/edited", 5, 0), file("/f/kept", 1, 0),
		file("/f/removed", 1, 0), file("/f/same", 1, 0), file("/f/temporary", 10, 0),
	}}
	after := Listing{At: minute(30), Files: files{file("/f/edited", 20, 0), file("/f/new", 20, 0), file("/f/same", 1, 0)}}
	versions := Versions{Folders: []cluster.FilePath{"/f"}, Kept: files{file("/f/kept", 1, 20), file("/f/edited", 1, 5)}}
	if got, want := describe(versions.Unkept(before, after)), "/f/edited@5 /f/removed@1"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

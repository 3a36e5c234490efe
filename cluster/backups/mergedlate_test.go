package backups

import (
	"fmt"
	"io/fs"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestWithMergedLate(t *testing.T) {
	at := time.Date(2026, 12, 24, 12, 0, 0, 0, time.UTC)
	entry := func(path cluster.FilePath, mode fs.FileMode, minutes time.Duration) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: path, Written: at.Add(minutes * time.Minute)}, Mode: mode}
	}
	chosen := []cluster.FileVersion{entry("/data", fs.ModeDir, -60), entry("/data/edited later", 0, -60), entry("/data/file", 0, -60),
		entry("/data/overwritten", 0, -60), entry("/data/same", 0, -60)}
	present := []cluster.FileVersion{entry("/data", fs.ModeDir, 30), entry("/data/edited later", 0, 5),
		entry("/data/empty", fs.ModeDir, 5), entry("/data/file", fs.ModeDir, 5), entry("/data/file/below", 0, -1),
		entry("/data/new", fs.ModeDir, 30), entry("/data/new/late", 0, -1), entry("/data/new/later", 0, 5),
		entry("/data/overwritten", 0, -1), entry("/data/same", 0, -60), entry("/etc/app", 0, -1)}

	files, inDoubt := WithMergedLate(at, chosen, present, Versions{Folders: []cluster.FilePath{"/data"},
		Kept: []cluster.FileVersion{entry("/data/edited later", 0, -2), entry("/data/removed", 0, -2)}})
	var got []string
	for _, f := range files {
		got = append(got, fmt.Sprint(f.Path, " ", f.Written.Sub(at).Minutes()))
	}
	want := []string{"/data -60", "/data/edited later -60", "/data/file -60", "/data/new 30", "/data/new/late -1", "/data/overwritten -60", "/data/same -60"}
	if !slices.Equal(got, want) || !slices.Equal(inDoubt, []cluster.FilePath{"/data/new/late", "/data/overwritten", "/data/edited later"}) {
		t.Errorf("got %q, in doubt %q; want %q", got, inDoubt, want)
	}
}

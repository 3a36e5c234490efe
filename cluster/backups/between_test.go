package backups

import (
	"fmt"
	"io/fs"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// filesAtMinute20 has backups from the minutes 10 and 30.
func filesAtMinute20(before, after, kept []cluster.FileVersion) ([]cluster.FileVersion, []cluster.FilePath) {
	return FilesAt(minute(20), Listing{At: minute(10), Files: before}, Listing{At: minute(30), Files: after},
		Versions{kept, []cluster.FilePath{"/f"}, true})
}

// The versions of a link have no mtime, so only their targets tell them apart.
func TestALinkGetsItsTargetOfTheTime(t *testing.T) {
	type files = []cluster.FileVersion
	saved := func(at int) cluster.FileVersion {
		f := changed(file("/f/current", at, 0), at)
		f.Mode = fs.ModeSymlink
		return f
	}
	version := func(node string, target cluster.FilePath, replaced int) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: "/f/current"}, Mode: fs.ModeSymlink, Node: node, Target: target, Replaced: minute(replaced)}
	}
	for name, c := range map[string]struct{ before, after, kept files }{
		"a failover between two later changes": {
			files{saved(1)}, files{saved(28)}, files{version("a", "r2", 28), version("b", "r0", 15), version("b", "r1", 25)},
		},
		"in no backup": {nil, nil, files{version("b", "r0", 15), version("b", "r1", 25)}},
		"rolled back": {
			nil, nil, files{version("b", "r1", 12), version("b", "r0", 15), version("b", "r1", 22), version("b", "r2", 26)},
		},
	} {
		if got, _ := filesAtMinute20(c.before, c.after, c.kept); len(got) != 1 || got[0].Target != "r1" {
			t.Errorf("%s: got %+v, want the target r1", name, got)
		}
	}

	present := saved(25)
	present.Target = "r2"
	if got, inDoubt := filesAtMinute20(nil, files{present}, files{version("b", "r0", 15)}); len(got) != 1 || len(inDoubt) != 1 {
		t.Errorf("without the version of the time: got %+v and %v in doubt, want the present link in doubt", got, inDoubt)
	}
	if got, _ := filesAtMinute20(nil, files{changed(file("/f/current", 25, 0), 25)}, files{version("b", "r0", 2)}); len(got) > 0 {
		t.Errorf("a later file with the name of a former link: got %+v, want nothing", got)
	}
}

// A touch, or a rewrite with the same data, gives the version another mtime than the backup has.
func TestATouchedFileThatWasReplacedByTheTime(t *testing.T) {
	type files = []cluster.FileVersion
	a := func(written, replaced int) cluster.FileVersion { return file("/f/a", written, replaced) }
	touch := func(written, replaced int) cluster.FileVersion {
		f := a(written, replaced)
		f.Size, f.Touched = 0, true
		return f
	}
	for name, c := range map[string]struct {
		after, kept files
		want        string
	}{
		"removed":                 {nil, files{touch(1, 12), a(12, 15)}, "[]"},
		"changed, touched later":  {files{a(25, 0)}, files{touch(1, 12), a(12, 15), touch(15, 25)}, "/f/a@25[/f/a]"},
		"removed later":           {nil, files{touch(1, 12), a(12, 25)}, "/f/a@12[]"},
		"removed with no version": {nil, files{touch(1, 12)}, "/f/a@1[/f/a]"},
	} {
		chosen, inDoubt := filesAtMinute20(files{a(1, 0)}, c.after, c.kept)
		if got := describe(chosen) + fmt.Sprint(inDoubt); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

// A lock is released before the time, and taken again after it.
func TestALaterDirectoryWithAVersionIsInDoubt(t *testing.T) {
	version := file("/f/lock/", 0, 15)
	version.Written = time.Time{}
	for created, want := range map[int]string{25: "[/f/lock]", 18: "[]"} {
		after := []cluster.FileVersion{changed(file("/f/lock/", created, 0), created)}
		if _, inDoubt := filesAtMinute20(nil, after, []cluster.FileVersion{version}); fmt.Sprint(inDoubt) != want {
			t.Errorf("created in minute %d: in doubt are %v, want %s", created, inDoubt, want)
		}
	}
}

// The later directory has brought a file with an mtime from before the time.
func TestAFileThatADirectoryDisplacesIsInDoubt(t *testing.T) {
	type files = []cluster.FileVersion
	_, inDoubt := filesAtMinute20(files{changed(file("/f/a", 1, 0), 1)}, files{changed(file("/f/a/", 26, 0), 26)},
		files{file("/f/a", 1, 24), file("/f/a/x", 15, 26)})
	if fmt.Sprint(inDoubt) != "[/f/a]" {
		t.Errorf("%v are in doubt, want /f/a", inDoubt)
	}
}

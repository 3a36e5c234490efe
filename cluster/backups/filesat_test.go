package backups

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// file returns a file that was written in one minute, and replaced in another unless that is 0.
func file(name string, written, replaced int) cluster.FileVersion {
	f := cluster.FileVersion{File: cluster.File{Path: cluster.FilePath(name), Size: 1, Written: minute(written)}}
	if name, isDir := strings.CutSuffix(name, "/"); isDir {
		f.Path, f.Mode = cluster.FilePath(name), fs.ModeDir
	}
	if replaced != 0 {
		f.Replaced = minute(replaced)
	}
	return f
}

func changed(f cluster.FileVersion, at int) cluster.FileVersion {
	f.Changed = minute(at)
	return f
}

func describe(files []cluster.FileVersion) (all string) {
	for _, f := range files {
		all += fmt.Sprintf("%s@%.0f ", f.Path, f.Written.Sub(noon).Minutes())
	}
	return strings.TrimSpace(all)
}

func TestModeAndOwnerAtATime(t *testing.T) {
	old := changed(file("/f/a", 1, 0), 1)
	old.Mode, old.Owner = 0o644, &cluster.FileOwner{User: "root"}
	for chmodAt, want := range map[int]string{15: "600 app", 25: "644 root"} {
		later := changed(old, chmodAt)
		later.Mode, later.Owner = 0o600, &cluster.FileOwner{User: "app"}
		files, _ := FilesAt(minute(20), Listing{At: minute(10), Files: []cluster.FileVersion{old}},
			Listing{At: minute(30), Files: []cluster.FileVersion{later}}, Versions{})
		if got := fmt.Sprintf("%o %s", files[0].Mode, files[0].Owner.User); got != want {
			t.Errorf("changed in minute %d: %s, want %s", chmodAt, got, want)
		}
	}
}

// The application can replace a secret with its own file of the same size and mtime.
func TestDataComesWithItsModeAndOwner(t *testing.T) {
	root, app := &cluster.FileOwner{User: "root"}, &cluster.FileOwner{User: "app"}
	old := changed(file("/f/a", 1, 0), 1)
	old.ID, old.Mode, old.Owner = "before", 0o600, root
	for _, c := range []struct {
		mode  fs.FileMode
		owner *cluster.FileOwner
		want  cluster.FilePath
	}{{0o600, root, "before"}, {0o644, root, "after"}, {0o600, app, "after"}} {
		later := changed(old, 15)
		later.ID, later.Mode, later.Owner = "after", c.mode, c.owner
		files, _ := FilesAt(minute(20), Listing{At: minute(10), Files: []cluster.FileVersion{old}},
			Listing{At: minute(30), Files: []cluster.FileVersion{later}}, Versions{})
		if files[0].ID != c.want {
			t.Errorf("%v of %s: the data is from %s, want %s", c.mode, c.owner.User, files[0].ID, c.want)
		}
	}
}

func TestFilesAt(t *testing.T) {
	type files = []cluster.FileVersion
	a := func(written, replaced int) cluster.FileVersion { return file("/f/a", written, replaced) }
	link := func(f cluster.FileVersion) cluster.FileVersion { f.Mode = fs.ModeSymlink; return f }
	touched := a(15, 25)
	touched.Size, touched.Touched = 0, true
	local := a(12, 15)
	local.Local = true
	onB := func(f cluster.FileVersion) cluster.FileVersion { f.Node = "b"; return f }
	// The backups are from the minutes 10 and 30, and the restore goes to minute 20. /f is a folder.
	// The second backup has ended by minute 200. The names in doubt follow the question mark.
	for name, c := range map[string]struct {
		before, after, versions files
		want                    string
	}{
		"unchanged":                   {files{a(1, 0)}, files{a(1, 0)}, nil, "/f/a@1"},
		"created before":              {nil, files{a(15, 0)}, nil, "/f/a@15"},
		"created after":               {nil, files{a(25, 0)}, nil, ""},
		"the same, and deleted":       {nil, nil, files{a(27, 28), a(25, 27)}, ""},
		"created after both backups":  {nil, nil, files{a(35, 40)}, ""},
		"touched after":               {nil, files{a(25, 0)}, files{touched}, "/f/a@25 ? /f/a"},
		"its version was pruned":      {nil, files{a(25, 0)}, files{a(12, 15)}, "/f/a@12 ? /f/a"},
		"a standby had such a name":   {nil, files{a(25, 0)}, files{local}, ""},
		"deleted after":               {files{a(1, 0)}, nil, files{a(1, 25)}, "/f/a@1"},
		"deleted before":              {files{a(1, 0)}, nil, files{a(1, 15)}, ""},
		"deleted, nobody knows when":  {files{a(1, 0)}, nil, nil, "/f/a@1 ? /f/a"},
		"deleted before and after":    {files{a(1, 0)}, nil, files{a(1, 25), a(1, 15)}, "/f/a@1 ? /f/a"},
		"in no backup":                {nil, nil, files{a(15, 25)}, "/f/a@15"},
		"a link in no backup":         {nil, nil, files{link(a(25, 25))}, "/f/a@25 ? /f/a"},
		"a link, deleted before":      {files{link(a(1, 0))}, nil, files{link(a(15, 15))}, ""},
		"a link, changed before":      {files{link(a(1, 0))}, files{link(a(15, 0))}, files{link(a(15, 15))}, "/f/a@15"},
		"changed before and after":    {files{a(1, 0)}, files{a(25, 0)}, files{a(1, 15), a(15, 25)}, "/f/a@15"},
		"changed, no version":         {files{a(1, 0)}, files{a(25, 0)}, nil, "/f/a@1 ? /f/a"},
		"changed before, no version":  {files{a(1, 0)}, files{a(15, 0)}, nil, "/f/a@15"},
		"changed, then touched":       {files{a(1, 0)}, files{a(25, 0)}, files{a(1, 15), touched}, "/f/a@25 ? /f/a"},
		"replaced late on a standby":  {files{a(1, 0)}, files{a(19, 0)}, files{a(1, 21)}, "/f/a@1 ? /f/a"},
		"deleted long ago, restored":  {files{a(1, 0)}, nil, files{a(1, 5)}, "/f/a@1 ? /f/a"},
		"brought back by a later one": {nil, nil, files{a(1, 500)}, ""},
		"moved during a long backup":  {nil, nil, files{a(1, 100)}, "/f/a@1 ? /f/a"},
		"changed during the backup":   {files{a(21, 0)}, nil, files{a(1, 21)}, "/f/a@1 ? /f/a"},
		"a time in the future":        {files{a(99, 0)}, files{a(99, 0)}, nil, "/f/a@99"},

		"pruned, with the backup's version": {files{a(1, 0)}, files{a(29, 0)}, files{a(12, 13), a(15, 16), a(25, 26)}, "/f/a@15 ? /f/a"},
		"pruned, but not the backup's":      {files{a(1, 0)}, files{a(29, 0)}, files{a(1, 11), a(15, 16), a(25, 26)}, "/f/a@15 ? /f/a"},
		"pruned, all since the backup":      {files{a(1, 0)}, files{a(29, 0)}, files{a(1, 11), a(25, 26)}, "/f/a@1 ? /f/a"},
		"pruned, all but a very old one":    {nil, files{a(29, 0)}, files{a(1, 5)}, "/f/a@29 ? /f/a"},
		"changed twice, then touched":       {files{a(1, 0)}, files{a(25, 0)}, files{a(1, 12), a(12, 15), touched}, "/f/a@25 ? /f/a"},
		"changed twice, the last by cp -p":  {files{a(1, 0)}, files{a(5, 0)}, files{a(1, 12), a(12, 15)}, "/f/a@5 ? /f/a"},

		"a future time, arrived before":  {nil, files{changed(a(99, 0), 15)}, nil, "/f/a@99"},
		"the same, over another file":    {files{a(1, 0)}, files{changed(a(99, 0), 15)}, nil, "/f/a@99"},
		"a future time, then changed":    {files{changed(a(99, 0), 5)}, files{changed(a(15, 0), 25)}, nil, "/f/a@15 ? /f/a"},
		"a future time, a later ctime":   {nil, files{changed(a(999, 0), 25)}, nil, "/f/a@999 ? /f/a"},
		"a future time, deleted after":   {nil, nil, files{a(999, 25)}, "/f/a@999 ? /f/a"},
		"a future time, deleted before":  {nil, files{a(25, 0)}, files{a(999, 15)}, ""},
		"created after, clocks disagree": {nil, files{changed(a(26, 0), 25)}, nil, ""},

		"overwritten with an old time":   {files{a(1, 0)}, files{a(5, 0)}, files{a(1, 28)}, "/f/a@1"},
		"the same, before":               {files{a(1, 0)}, files{changed(a(5, 0), 15)}, files{a(1, 15)}, "/f/a@5"},
		"the same, twice":                {files{a(1, 0)}, files{a(7, 0)}, files{a(1, 25), a(5, 28)}, "/f/a@1"},
		"overwritten with a recent time": {files{a(1, 0)}, files{changed(a(15, 0), 28)}, files{a(1, 28)}, "/f/a@1"},
		"the same, and replaced again":   {files{a(1, 0)}, files{changed(a(15, 0), 28)}, files{a(1, 28), a(15, 40)}, "/f/a@1 ? /f/a"},
		"late, and the ctime shows it":   {files{a(1, 0)}, files{changed(a(15, 0), 15)}, files{a(1, 28)}, "/f/a@15 ? /f/a"},
		"late, and a backup shows it":    {files{a(5, 0)}, files{a(5, 0)}, files{a(1, 28)}, "/f/a@5"},
		"late, and a version shows it":   {files{a(5, 0)}, files{a(15, 0)}, files{a(1, 5), a(5, 15), a(1, 28)}, "/f/a@15"},

		"b was off since before the backup": {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(1, 25))}, "/f/a@5 ? /f/a"},
		"the same, and it missed a cp -p":   {files{changed(a(1, 0), 8)}, files{a(25, 0)}, files{onB(a(5, 25))}, "/f/a@1 ? /f/a"},
		"the same, and another was online":  {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(1, 25)), a(5, 26)}, "/f/a@5"},
		"the same, with one more change":    {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(1, 25)), a(5, 15), a(15, 26)}, "/f/a@15"},
		"b saw an older file arrive":        {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(5, 15)), onB(a(1, 25))}, "/f/a@1 ? /f/a"},
		"the same, after an outage":         {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(3, 15)), onB(a(1, 25))}, "/f/a@1 ? /f/a"},
		"the same, but too late":            {files{a(5, 0)}, files{a(28, 0)}, files{onB(a(3, 25)), onB(a(1, 28))}, "/f/a@5 ? /f/a"},
		"another saw an older file arrive":  {files{a(5, 0)}, files{a(25, 0)}, files{a(5, 15), onB(a(1, 25))}, "/f/a@1 ? /f/a"},
		"the backup read a later cp -p":     {files{changed(a(5, 0), 21)}, files{a(25, 0)}, files{onB(a(1, 21))}, "/f/a@1 ? /f/a"},
		"written before the backup, moved":  {files{a(5, 0)}, files{a(25, 0)}, files{onB(a(9, 25))}, "/f/a@9 ? /f/a"},

		"cp -p, a failover, and cp -p":   {files{changed(a(5, 0), 8)}, files{changed(a(7, 0), 25)}, files{onB(a(5, 15)), a(3, 25)}, "/f/a@3 ? /f/a"},
		"cp -p, a failover, and mv":      {files{a(5, 0)}, files{a(28, 0)}, files{onB(a(5, 15)), a(3, 25), a(18, 28)}, "/f/a@18 ? /f/a"},
		"b was off, then cp -p":          {files{changed(a(5, 0), 8)}, files{changed(a(7, 0), 25)}, files{onB(a(1, 25))}, "/f/a@5 ? /f/a"},
		"b was off, a write and a chmod": {files{a(5, 0)}, files{changed(a(15, 0), 25)}, files{a(5, 15), onB(a(1, 25))}, "/f/a@15 ? /f/a"},
		"cp -p, a failover, and a chmod": {files{a(5, 0)}, files{changed(a(3, 0), 25)}, files{onB(a(5, 15)), a(3, 40)}, "/f/a@3 ? /f/a"},

		"renamed before":          {files{a(1, 0)}, files{changed(file("/f/b", 1, 0), 15)}, files{a(1, 15)}, "/f/b@1"},
		"renamed after, or cp -p": {files{a(1, 0)}, files{changed(file("/f/b", 1, 0), 25)}, files{a(1, 25)}, "/f/a@1 /f/b@1 ? /f/b"},
		"its directory was renamed": {nil, files{changed(file("/f/", 25, 0), 25), changed(file("/f/d/", 15, 0), 25), changed(file("/f/d/a", 15, 0), 15)},
			nil, "/f@25 /f/d@15 /f/d/a@15 ? /f/d/a"},
		"its directory only grew": {nil, files{changed(file("/f/", 15, 0), 15), changed(file("/f/d/", 25, 0), 25), changed(file("/f/d/a", 15, 0), 15)},
			nil, "/f@15 /f/d@25 /f/d/a@15"},
		"swapped, or a late standby": {files{file("/f/d/a", 1, 0)}, files{changed(file("/f/", 25, 0), 25), changed(file("/f/d/", 15, 0), 25), changed(file("/f/d/a", 15, 0), 15)},
			files{file("/f/d/a", 1, 25)}, "/f@25 /f/d@15 /f/d/a@15 ? /f/d/a"},

		"configuration from later":    {nil, files{file("/etc/a", 25, 0)}, nil, "? /etc/a"},
		"in a directory that changed": {nil, files{file("/d/", 25, 0), file("/d/a", 15, 0)}, nil, "/d@25 /d/a@15"},
		"moved in, below a file":      {files{a(1, 0)}, files{file("/f/a/", 25, 0), changed(file("/f/a/b", 1, 0), 25)}, files{a(1, 25)}, "/f/a@1 ? /f/a/b"},
		"later, below a file":         {files{a(1, 0)}, files{file("/f/a/", 25, 0), file("/f/a/b", 25, 0)}, nil, "/f/a@1 ? /f/a"},

		"an empty directory, filled later": {nil, files{changed(file("/f/", 15, 0), 15), file("/f/d/", 25, 0), file("/f/d/a", 25, 0)}, nil, "/f@15 /f/d@25"},
		"a directory from later":           {nil, files{changed(file("/f/", 25, 0), 25), file("/f/d/", 25, 0)}, nil, ""},
		"the same, by rsync -a":            {nil, files{changed(file("/f/", 15, 0), 25), file("/f/d/", 25, 0)}, nil, "/f@15"},
	} {
		before, after := Listing{At: minute(10), Files: c.before}, Listing{minute(30), c.after, minute(200)}
		chosen, inDoubt := FilesAt(minute(20), before, after, Versions{c.versions, []cluster.FilePath{"/f"}, true})
		got := describe(chosen)
		if len(inDoubt) > 0 {
			got = strings.TrimSpace(got + " ? " + strings.Trim(fmt.Sprint(inDoubt), "[]"))
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

// The version of a directory has no mtime, so it may be that of a lock from after the time.
func TestEmptyDirectoriesFromVersionsAreInDoubt(t *testing.T) {
	removed := func(dir string) cluster.FileVersion {
		f := file(dir, 0, 12)
		f.Written = time.Time{}
		return f
	}
	l := Listing{At: minute(10), Files: []cluster.FileVersion{file("/f/", 1, 0), file("/f/saved/", 1, 0), changed(file("/f/z", 11, 0), 11)}}
	kept := []cluster.FileVersion{removed("/f/saved/"), removed("/f/lock/"), removed("/f/lock/inner/"), file("/f/lock/pid", 11, 12),
		removed("/f/mail/"), removed("/f/mail/cur/"), file("/f/mail/cur/1", 1, 12), removed("/f/mail/tmp/")}
	chosen, inDoubt := FilesAt(minute(10), l, l, Versions{kept, []cluster.FilePath{"/f"}, true})
	if got, want := fmt.Sprint(inDoubt), "[/f/lock /f/lock/inner /f/mail/cur/1 /f/mail/tmp /f/z]"; got != want {
		t.Errorf("in doubt are %s, want %s", got, want)
	}
	if byPath(chosen)["/f/mail/tmp"].Path == "" {
		t.Error("an empty directory that the application may need does not come back")
	}
}

func TestFilesAtWithoutVersions(t *testing.T) {
	before := Listing{At: minute(10), Files: []cluster.FileVersion{file("/f/d", 1, 0)}}
	after := Listing{At: minute(30), Files: []cluster.FileVersion{file("/f/a", 25, 0), file("/f/d/", 25, 0), file("/f/d/b", 25, 0)}}
	chosen, inDoubt := FilesAt(minute(20), before, after, Versions{Folders: []cluster.FilePath{"/f"}})
	if got := fmt.Sprint(describe(chosen), inDoubt); got != "/f/a@25 /f/d@1[/f/a /f/d /f/d/b]" {
		t.Errorf("got %s", got)
	}
}

// The backup is both the one before and the one after, and it read one file too late.
func TestFilesAtAConsistentPoint(t *testing.T) {
	l := Listing{At: minute(10), Files: []cluster.FileVersion{
		changed(file("/f/changed", 11, 0), 11), changed(file("/f/chmod", 1, 0), 11), changed(file("/f/future", 99, 0), 5), changed(file("/f/old", 1, 0), 1),
	}}
	for _, reach := range []bool{false, true} {
		chosen, inDoubt := FilesAt(minute(10), l, l, Versions{Folders: []cluster.FilePath{"/f"}, Reach: reach})
		if got := fmt.Sprint(describe(chosen), inDoubt); got != "/f/changed@11 /f/chmod@1 /f/future@99 /f/old@1[/f/changed]" {
			t.Errorf("versions reach back: %t; got %s", reach, got)
		}
	}
}

// The application replaces a file by mv, before the backup has read it. That preserves the mtime.
func TestAFileThatIsMovedOverAnotherDuringTheBackup(t *testing.T) {
	for name, c := range map[string]struct {
		saved, version cluster.FileVersion
		want           string
	}{
		"moved after the time":   {changed(file("/f/a", 5, 0), 12), file("/f/a", 1, 11), "/f/a@1[/f/a]"},
		"or a standby was late":  {changed(file("/f/a", 10, 0), 12), file("/f/a", 9, 11), "/f/a@10[/f/a]"},
		"moved before the time":  {changed(file("/f/a", 5, 0), 12), file("/f/a", 1, 9), "/f/a@5[]"},
		"a standby was off":      {changed(file("/f/a", 5, 0), 12), file("/f/a", 1, 20), "/f/a@5[]"},
		"rewritten as it was":    {changed(file("/f/a", 5, 0), 12), file("/f/a", 5, 11), "/f/a@5[]"},
		"read before it changed": {changed(file("/f/a", 5, 0), 5), file("/f/a", 5, 11), "/f/a@5[]"},
	} {
		l := Listing{At: minute(10), Files: []cluster.FileVersion{c.saved}}
		chosen, inDoubt := FilesAt(minute(10), l, l, Versions{[]cluster.FileVersion{c.version}, []cluster.FilePath{"/f"}, true})
		if got := fmt.Sprint(describe(chosen), inDoubt); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestDiff(t *testing.T) {
	owned := func(f cluster.FileVersion, user string, uid int) cluster.FileVersion {
		f.Owner = &cluster.FileOwner{User: user, UID: uid}
		return f
	}
	now := []cluster.FileVersion{file("/d/", 1, 0), file("/d/a", 1, 0), file("/e", 2, 0), owned(file("/f", 1, 0), "www", 33), owned(file("/g", 1, 0), "www", 33)}
	wanted := []cluster.FileVersion{file("/d", 1, 0), file("/e", 1, 0), owned(file("/f", 1, 0), "www", 998), owned(file("/g", 1, 0), "mail", 33)}
	if c := Diff(now, wanted); describe(c.Remove) != "/d/a@1 /d@1" || describe(c.Write) != "/d@1 /e@1 /g@1" {
		t.Errorf("it removes %s and writes %s", describe(c.Remove), describe(c.Write))
	}
}

// A directory has taken the name of a file whose backup is damaged.
func TestWithoutLeavesWhatHasThatName(t *testing.T) {
	file := func(p cluster.FilePath, mode fs.FileMode) cluster.FileVersion {
		return cluster.FileVersion{File: cluster.File{Path: p}, Mode: mode}
	}
	now := []cluster.FileVersion{file("/a", fs.ModeDir), file("/a/x", 0), file("/ab", 0), file("/b", 0o600)}
	c := Diff(now, []cluster.FileVersion{file("/a", 0), file("/b", 0), file("/c", 0)}).Without([]cluster.FilePath{"/a", "/b"})
	if len(c.Remove) != 1 || c.Remove[0].Path != "/ab" || len(c.Replace) != 0 || len(c.Write) != 1 || c.Write[0].Path != "/c" {
		t.Errorf("got %+v", c)
	}
}

// Uploads change the folder, and anything changes its parent: the restore itself does in /var/lib.
func TestAFolderItselfHasNotMoved(t *testing.T) {
	after := Listing{At: minute(30), Files: []cluster.FileVersion{
		changed(file("/lib/", 25, 0), 25), changed(file("/lib/f/", 25, 0), 25), changed(file("/lib/f/a", 15, 0), 15),
	}}
	versions := Versions{Folders: []cluster.FilePath{"/lib/f"}, Reach: true}
	if _, inDoubt := FilesAt(minute(20), Listing{At: minute(10)}, after, versions); len(inDoubt) > 0 {
		t.Errorf("in doubt: %s", inDoubt)
	}
}

package tree

import (
	"context"
	"errors"
	"os"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

// A link can appear at any moment after a check, so each operation must refuse it by itself.
func TestNoOperationFollowsALink(t *testing.T) {
	inside, outside := t.TempDir(), t.TempDir()
	d, err := Open(inside)
	if err = errors.Join(err, os.WriteFile(outside+"/key", []byte("secret"), 0o600),
		os.Symlink(outside, inside+"/dir"), os.Symlink(outside+"/key", inside+"/file")); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	meta, empty := Meta{Mode: 0o666, UID: -1, GID: -1}, func(*os.File) error { return nil }
	failed := func(_ any, err error) error { return err }
	for name, err := range map[string]error{
		"read a link":      failed(d.Read("file")),
		"read below":       failed(d.Read("dir/key")),
		"read above":       failed(d.Read("../002/key")),
		"read absolute":    failed(d.Read(outside + "/key")),
		"list":             failed(d.List("dir")),
		"stat below":       failed(d.Stat("dir/key")),
		"open exactly":     failed(OpenExactly(inside + "/dir")),
		"create on a link": d.Create("file", meta, empty),
		"create below":     d.Create("dir/new", meta, empty),
		"change a link":    d.SetMeta("file", meta),
		"change below":     d.SetMeta("dir/key", meta),
		"rename below":     d.Rename("dir/key", "dir/other", true),
		"beside a link":    d.Beside("dir/key", func(d *Dir) error { return d.Remove("dir/key") }),
		"beside, above":    d.Beside("file", func(d *Dir) error { return failed(d.Stat("..")) }),
		"remove below":     d.Remove("dir/key"),
	} {
		if err == nil {
			t.Errorf("%s: succeeded", name)
		}
	}
	if info, err := os.Stat(outside + "/key"); err != nil || info.Mode() != 0o600 || info.Size() != 6 {
		t.Errorf("the file outside: %v, %v", info, err)
	}
}

func TestSyncSkipsSpecialFiles(t *testing.T) {
	dir := t.TempDir()
	d, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	for name, kind := range map[string]uint32{"pipe": unix.S_IFIFO, "socket": unix.S_IFSOCK} {
		err := unix.Mknod(dir+"/"+name, kind|0o600, 0)
		if err = errors.Join(err, d.Sync(map[string]bool{name: true, name + "/x": true})); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The application's user can rename a file that it cannot read onto a name after any check.
func TestAFileThatTakesANameIsNotChanged(t *testing.T) {
	dir := t.TempDir()
	d, err := Open(dir)
	if err = errors.Join(err, os.WriteFile(dir+"/x", nil, 0o600), os.WriteFile(dir+"/key", nil, 0o600),
		os.Symlink("/etc/shadow", dir+"/link")); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	seen, err := d.Stat("x")
	if err = errors.Join(err, d.Chown("x", seen, -1, -1), d.Rename("key", "x", true)); err != nil {
		t.Fatal(err)
	}
	link, err := d.Stat("link")
	if err != nil {
		t.Fatal(err)
	}
	link.Target = "former" // as if a new link had reused the inode
	meta := Meta{Mode: 0o666, UID: -1, GID: -1}
	for name, err := range map[string]error{
		"change":          d.SetMetaOf("x", seen, meta),
		"chown":           d.Chown("x", seen, -1, -1),
		"chown of a link": d.Chown("link", link, -1, -1),
		"a new link":      d.finishLink("x", meta),
		"another target":  d.finishLink("link", Meta{UID: -1, GID: -1, Target: "/etc/shadow.d"}),
		"a new directory": d.finishDir(".", meta, false),
	} {
		if !errors.Is(err, ErrReplaced) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if info, err := d.Stat("x"); err != nil || info.Mode != 0o600 {
		t.Errorf("the key has the mode %v: %v", info.Mode, err)
	}
}

// A read from a FIFO would wait for as long as a writer has it open, whatever the flags.
func TestAFIFOCountsAsMissing(t *testing.T) {
	dir := t.TempDir()
	d, err := Open(dir)
	if err = errors.Join(err, unix.Mkfifo(dir+"/pipe", 0o600)); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	for name, open := range map[string]func(string) (*os.File, error){"read": d.Read, "edit": d.Edit} {
		if _, err := open("pipe"); !IsMissing(err) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// Any user can take a lease on their own file, and a file server takes one for its clients. An
// error would fail the whole folder.
func TestSyncCopesWithALease(t *testing.T) {
	dir := t.TempDir()
	d, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	file, err := os.Create(dir + "/file")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	_, err = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	if err = errors.Join(err, d.Sync(map[string]bool{"file": true})); err != nil {
		t.Error(err)
	}
}

// Several copies can pass CheckRoom at the same time, although they do not fit together.
func TestACopyLeavesTheReserveFree(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	const size = 4 << 20
	source, disk := t.TempDir()+"/file", t.TempDir()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=4m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Unmount(disk, unix.MNT_DETACH) }()
	writeErr := os.WriteFile(source, make([]byte, size), 0o600)
	from, openErr := os.Open(source)
	to, err := os.Create(disk + "/file")
	if err = errors.Join(writeErr, openErr, err); err != nil {
		t.Fatal(err)
	}
	defer from.Close()
	defer to.Close()
	if err := Copy(to, from); !errors.Is(err, unix.ENOSPC) {
		t.Errorf("a copy that takes the whole disk returns %v", err)
	}
}

// A link of root must not get the target of a link that the application swaps for it. A standby, a
// version or a backup would then have a link of root to that target.
func TestALinkHasTheOwnerOfItsTarget(t *testing.T) {
	dir := t.TempDir()
	d, err := Open(dir)
	if err = errors.Join(err, os.Symlink("a", dir+"/a"), os.Symlink("b", dir+"/b")); err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	a, err := d.Stat("a")
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	var swapping sync.WaitGroup
	defer swapping.Wait()
	defer stop()
	swapping.Go(func() {
		for ctx.Err() == nil && d.Exchange("a", "b") == nil {
		}
	})
	for range 200_000 {
		if info, err := d.Stat("a"); err != nil || (info.ID == a.ID) != (info.Target == "a") {
			t.Fatalf("the inode %d has the target %q: %v", info.ID.Inode, info.Target, err)
		}
	}
}

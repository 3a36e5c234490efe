package restore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node/config"
)

const megabyte = 1 << 20

func isRoot(t *testing.T) bool {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount file systems")
	}
	return os.Geteuid() == 0
}

// mountDisk puts a file system of 10 MB on a directory.
func mountDisk(t *testing.T, dir string) {
	t.Helper()
	must(t, os.MkdirAll(dir, 0o755))
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=10m"))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
}

// oneFile is a source with the file /data/wanted of so many megabytes.
type oneFile struct {
	emptySource
	megabytes int64
}

func (s *oneFile) files(context.Context) ([]cluster.FileVersion, error) {
	return []cluster.FileVersion{{File: cluster.File{Path: "/data"}, Mode: os.ModeDir | 0o755},
		{File: cluster.File{Path: "/data/wanted", Size: s.megabytes * megabyte, Written: time.Unix(1, 0)}, Mode: 0o644}}, nil
}

func (s *oneFile) fetch(_ context.Context, files []cluster.FileVersion, to stage) (err error) {
	for _, f := range files {
		err = errors.Join(err, to.put(f, func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(make([]byte, f.Size))), nil }))
	}
	return err
}

func newFilesJob(t *testing.T, megabytes int64) *job {
	h := newHost(t)
	h.Config.Files = []config.Folder{{Path: h.Layout.Root + "/data"}}
	return &job{Host: h, open: func(context.Context) (source, error) { return &oneFile{megabytes: megabytes}, nil }}
}

func TestFullDiskShowsBeforeTheOutage(t *testing.T) {
	if !isRoot(t) {
		return
	}
	for name, c := range map[string]struct {
		disk, present   string
		has, wantedSize int64
		fits            bool
	}{
		"the stage and the folder share a disk": {"", "other", 0, 6, false},
		"with room for both":                    {"", "other", 0, 4, true},
		"with room for the kept copy":           {"", "other", 3, 3, true},
		"without room for the kept copy":        {"", "wanted", 3, 3, false},
		"the folder has its own disk":           {"/data", "other", 0, 11, false},
		"a removal makes room":                  {"/data", "other", 8, 8, true},
		"a replaced file stays until the end":   {"/data", "wanted", 6, 6, false},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFilesJob(t, c.wantedSize)
			mountDisk(t, j.Layout.Root+c.disk)
			must(t, os.MkdirAll(j.Layout.Root+"/data", 0o755))
			must(t, os.WriteFile(j.Layout.Root+"/data/"+c.present, make([]byte, c.has*megabyte), 0o644))
			_, err := j.run(t.Context(), append(j.prepare(), step{stepStop, j.stopUnits}, step{stepFiles, j.replaceFiles}))
			if c.fits && err != nil || !c.fits && (j.HasStopped() || !errors.Is(err, syscall.ENOSPC)) {
				t.Errorf("got %v after the steps %q", err, j.Done)
			}
		})
	}
}

// A restore copies each file before it removes any, and each copy takes an inode.
func TestLackOfInodesShowsBeforeTheOutage(t *testing.T) {
	if !isRoot(t) {
		return
	}
	for name, c := range map[string]struct {
		disk, file string
		count      int
		fits       bool
	}{
		"the copies fit":                   {"", "/data/%d", 60, true},
		"the copies do not fit":            {"", "/data/%d", 120, false},
		"their directories do not fit":     {"", "/data/%d/file", 55, false},
		"the removals free the last inode": {"/data", "/data/%d", 199, true},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFilesJob(t, 0)
			mountDisk(t, j.Layout.Root+c.disk)
			must(t, syscall.Mount("", j.Layout.Root+c.disk, "", syscall.MS_REMOUNT, "nr_inodes=200"))
			for i := range c.count {
				file := j.Layout.Root + fmt.Sprintf(c.file, i)
				must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)))
			}
			_, err := j.run(t.Context(), append(j.prepare(), step{stepStop, j.stopUnits}, step{stepFiles, j.replaceFiles}))
			if c.fits && err != nil || !c.fits && (j.HasStopped() || !errors.Is(err, syscall.ENOSPC)) {
				t.Errorf("got %v after the steps %q", err, j.Done)
			}
		})
	}
}

// The application chooses the targets of its links, so root keeps them as plain files.
func TestLinksAreKeptAsText(t *testing.T) {
	j := newFilesJob(t, 0)
	must(t, os.MkdirAll(j.Layout.Root+"/data", 0o755))
	names := []string{"/data/wanted", "/data/other"} // one is replaced, one is removed
	for _, name := range names {
		must(t, os.Symlink("/target"+name, j.Layout.Root+name))
	}
	_, err := j.run(t.Context(), append(j.prepare(), step{stepStop, j.stopUnits}, step{stepFiles, j.replaceFiles}))
	must(t, err)
	for _, name := range names {
		if got, err := os.ReadFile(j.kept().Files + "/symbolic-links" + name); string(got) != "/target"+name {
			t.Errorf("the copy of %s has %q, %v", name, got, err)
		}
	}
}

// A restore removes no ignored file, socket or FIFO, so it cannot replace their directory.
func TestBlockedNameShowsBeforeTheOutage(t *testing.T) {
	for name, c := range map[string]struct {
		file, blocker string
		mode          uint32
	}{
		"a directory with a file": {"wanted/sub/file", "", syscall.S_IFREG},
		"with an ignored file":    {"wanted/sub/a.log", "/data/wanted/sub/a.log", syscall.S_IFREG},
		"with a FIFO":             {"wanted/pipe", "/data/wanted/pipe", syscall.S_IFIFO},
		"a FIFO has the name":     {"wanted", "", syscall.S_IFIFO},
		"in another directory":    {"other/a.log", "", syscall.S_IFREG},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFilesJob(t, 0)
			j.Config.Files[0].Ignore = []string{"*.log"}
			file := j.Layout.Root + "/data/" + c.file
			must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), syscall.Mknod(file, c.mode|0o644, 0)))
			steps := append(j.prepare(), step{stepStop, j.stopUnits}, step{stepFiles, j.replaceFiles})
			_, err := j.run(t.Context(), steps)
			if c.blocker != "" {
				if j.HasStopped() || !strings.Contains(fmt.Sprint(err), c.blocker) {
					t.Fatalf("got %v after the steps %q", err, j.Done)
				}
				must(t, os.Remove(file))
				_, err = j.run(t.Context(), steps)
			}
			must(t, err)
		})
	}
}

// The operator deletes the stage to make room.
func TestDeletedStageIsFilledAgain(t *testing.T) {
	j, errKilled := newFilesJob(t, 1), errors.New("killed")
	if _, err := j.run(t.Context(), append(j.prepare(), step{stepFiles, func(context.Context) error { return errKilled }})); !errors.Is(err, errKilled) {
		t.Fatal(err)
	}
	must(t, os.RemoveAll(string(j.stage())))
	_, err := j.run(t.Context(), append(j.prepare(), step{stepFiles, j.replaceFiles}))
	must(t, err)
	if !exists(j.Layout.Root+"/data/wanted") || exists(j.wantedFile()) {
		t.Error("the file is missing, or the list of the files is left")
	}
}

// The disk may be that of the database.
func TestExtractDoesNotFillTheDisk(t *testing.T) {
	if !isRoot(t) {
		return
	}
	ctx, h, dir := t.Context(), newHost(t), t.TempDir()
	mountDisk(t, dir)
	must(t, os.WriteFile(h.Layout.Root+"/large", make([]byte, 6*megabyte), 0o644))
	repo := newFileRepository(t)
	must(t, repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "b", At: time.Now().Add(time.Second)}, h.Layout.Root, []string{"large"}, func(string) {}))
	all, err := repo.List(ctx)
	must(t, err)

	from := &past{Host: h, repo: &backup.Repository{Files: repo}, point: backup.Point{At: all[0].At, Before: all[0]},
		work: stage(dir), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	err = from.extractFiles(ctx, Extract{Dir: dir}, &Extracted{Files: dir + "/files"})
	if failed := new(*os.PathError); !errors.Is(err, syscall.ENOSPC) || errors.As(err, failed) && (*failed).Op != "write to" {
		t.Errorf("got %v, want a refusal before the disk is full", err)
	}
}

// A version can lie in a directory that no backup has. The application must be able to use it.
func TestInstallGivesAnUnknownDirectoryToTheOwnerAbove(t *testing.T) {
	for name, above := range map[string]tree.Meta{
		"a user's":  {Mode: 0o700, UID: 4711, GID: 4712},
		"a group's": {Mode: 0o770, GID: 4712},
		"sticky":    {Mode: 0o777 | os.ModeSticky, UID: 4711, GID: 4712},
	} {
		dir, from := t.TempDir(), stage(t.TempDir())
		must(t, errors.Join(os.Mkdir(dir+"/mail", 0o700), os.Chmod(dir+"/mail", above.Mode)))
		if os.Geteuid() == 0 {
			must(t, os.Chown(dir+"/mail", above.UID, above.GID))
		}
		f := cluster.FileVersion{File: cluster.File{Path: "/mail/box/cur/1"}, Mode: 0o600}
		must(t, os.WriteFile(from.file(f), nil, 0o600))
		must(t, install(dir, backups.Changes{Write: []cluster.FileVersion{f}}, from, t.TempDir(), func(string) {}))

		root, err := tree.Open(dir)
		must(t, err)
		t.Cleanup(root.Close)
		want, err := root.Stat("mail")
		must(t, err)
		got, err := root.Stat("mail/box/cur")
		must(t, err)
		if got.Mode != want.Mode || got.UID != want.UID || got.GID != want.GID {
			t.Errorf("%s: got %v of %d:%d, want %v of %d:%d", name, got.Mode, got.UID, got.GID, want.Mode, want.UID, want.GID)
		}
	}
}

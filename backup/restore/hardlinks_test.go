package restore

import (
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/wait"
)

// During a backup, the application removes two mails that restic has read. New mails get their
// inodes, and hard links. restic then leaves out one old mail, and gives the other's content to a
// new one.
func TestRestoreOfAFileWhoseInodeWasReused(t *testing.T) {
	t.Parallel()
	restoreReusedInodes(t, func(string, time.Time) error { return nil })
}

// The application gives its new files the size and the time of two that it may not read or write.
func TestAReusedInodeCannotPassForAClosedFile(t *testing.T) {
	t.Parallel()
	restoreReusedInodes(t, func(name string, old time.Time) error {
		return errors.Join(os.Chmod(name, 0o666), os.Chtimes(name, old, old))
	})
}

// restoreReusedInodes calls change for each new file, with the time of the one that had its inode.
func restoreReusedInodes(t *testing.T, change func(name string, old time.Time) error) {
	t.Helper()
	ctx, h := t.Context(), newHost(t)
	dir, old, later := h.Layout.Root+"/data/", "old mail", "new mail"
	repo := &restic.Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	writeFiles(t, h, old, "data/a", "data/b", "data/m", "data/z/keep")
	must(t, errors.Join(os.Link(dir+"b", dir+"c"), repo.Init(ctx)))

	// A lease stops restic at the file m.
	gate, err := os.Open(dir + "m")
	must(t, err)
	defer gate.Close()
	_, err = unix.FcntlInt(gate.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	must(t, err)
	done := make(chan error, 1)
	go func() {
		done <- repo.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, h.Layout.Root, []string{"data"}, func(string) {})
	}()
	must(t, wait.Until(ctx, 10*time.Millisecond, func() (bool, error) {
		lease, err := unix.FcntlInt(gate.Fd(), unix.F_GETLEASE, 0)
		return lease != unix.F_WRLCK && isUnused(dir+"a") && isUnused(dir+"b") || len(done) > 0, err
	}))
	// Not every file system reuses an inode at once, so the test moves it.
	for _, name := range []string{"a", "b"} {
		to := dir + "z/" + name
		was, err := os.Stat(dir + name)
		must(t, err)
		must(t, errors.Join(os.Rename(dir+name, to), os.WriteFile(to, []byte(later), 0o644), os.Link(to, to+".sent")))
		must(t, change(to, was.ModTime()))
	}
	must(t, errors.Join(gate.Close(), <-done))

	all, err := repo.List(ctx)
	must(t, err)
	from := &past{Host: h, repo: &backup.Repository{Files: repo}, listed: map[cluster.FilePath][]cluster.FileVersion{}}
	listing, err := from.list(ctx, all[0])
	must(t, err)
	want := map[cluster.FilePath]string{"/data/a": old, "/data/b": old, "/data/z/a": later, "/data/z/b": later}
	files := slices.DeleteFunc(slices.Clone(listing.Files), func(f cluster.FileVersion) bool { return want[f.Path] == "" })
	to := stage(t.TempDir())
	if err := from.fetch(ctx, files, to); err != nil || len(files) != len(want) {
		t.Errorf("the fetch of %d files ends with %v", len(files), err)
	}
	for _, f := range files {
		if text, _ := os.ReadFile(to.file(f)); string(text) != want[f.Path] {
			t.Errorf("%s has %q, want %q", f.Path, text, want[f.Path])
		}
	}
}

// isUnused reports whether no process has a file open.
func isUnused(name string) bool {
	file, err := os.Open(name)
	if err != nil {
		return false
	}
	defer file.Close()
	_, err = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	return err == nil
}

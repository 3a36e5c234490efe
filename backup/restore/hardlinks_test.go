package restore

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/backup"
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

// The application removes a closed file that restic has read, and its own file gets that inode.
func TestNoNameGivesAReusedInodeTheDataOfAClosedFile(t *testing.T) {
	t.Parallel()
	for what, name := range map[string]string{"not UTF-8": "z/caf\xe9", "a pattern for the closed file": "?/key"} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			h := newHost(t)
			dir, app := h.Layout.Root+"/data/", cmp.Or(os.Geteuid(), 4321)
			secret, own := dir+"0/key", dir+name
			writeFiles(t, h, "a secret", "data/0/key")
			writeFiles(t, h, "", "data/"+filepath.Dir(name)+"/keep")
			must(t, errors.Join(os.Chmod(secret, 0o600), os.Link(secret, secret+".old")))
			from, listing := backUpWithPause(t, h, []string{secret}, func() {
				must(t, errors.Join(os.Remove(secret+".old"), os.Rename(secret, own), os.WriteFile(own, []byte("harmless"), 0),
					os.Chown(own, app, -1), os.Chmod(own, 0o644), os.Link(own, own+"2")))
			})
			for _, f := range listing.Files {
				if f.Path == "/data/0/key" && (f.Owner.UID != os.Geteuid() || f.Mode != 0o600) {
					t.Errorf("the closed file has %s", describeAccess(f))
				}
			}
			checkFetch(t, from, listing, map[cluster.FilePath]string{"/data/0/key": "a secret", cluster.FilePath("/data/" + name): "harmless"})
		})
	}
}

// restoreReusedInodes calls change for each new file, with the time of the one that had its inode.
func restoreReusedInodes(t *testing.T, change func(name string, old time.Time) error) {
	t.Helper()
	h := newHost(t)
	dir, old, later := h.Layout.Root+"/data/", "old mail", "new mail"
	writeFiles(t, h, old, "data/1", "data/2", "data/z/keep")
	must(t, os.Link(dir+"2", dir+"3"))
	from, listing := backUpWithPause(t, h, []string{dir + "1", dir + "2"}, func() {
		// Not every file system reuses an inode at once, so the test moves it.
		for _, name := range []string{"1", "2"} {
			to := dir + "z/" + name
			was, err := os.Stat(dir + name)
			must(t, err)
			must(t, errors.Join(os.Rename(dir+name, to), os.WriteFile(to, []byte(later), 0o644), os.Link(to, to+".sent")))
			must(t, change(to, was.ModTime()))
		}
	})
	checkFetch(t, from, listing, map[cluster.FilePath]string{"/data/1": old, "/data/2": old, "/data/z/1": later, "/data/z/2": later})
}

// backUpWithPause backs up the folder data. It calls meanwhile when restic has read the given
// files, and has not opened any name that sorts after 5.
func backUpWithPause(t *testing.T, h *Host, read []string, meanwhile func()) (*past, backups.Listing) {
	t.Helper()
	ctx, repo := t.Context(), newFileRepository(t)
	writeFiles(t, h, "gate", "data/5")

	// A lease stops restic at that file.
	gate, err := os.Open(h.Layout.Root + "/data/5")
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
		return lease != unix.F_WRLCK && !slices.ContainsFunc(read, isOpen) || len(done) > 0, err
	}))
	meanwhile()
	must(t, errors.Join(gate.Close(), <-done))

	all, err := repo.List(ctx)
	must(t, err)
	from := &past{Host: h, repo: &backup.Repository{Files: repo}, work: stage(t.TempDir()), listed: map[cluster.FilePath][]cluster.FileVersion{}}
	listing, err := from.list(ctx, all[0])
	must(t, err)
	return from, listing
}

// checkFetch fetches the files of a listing that want names, and compares their content.
func checkFetch(t *testing.T, from *past, listing backups.Listing, want map[cluster.FilePath]string) {
	t.Helper()
	files := slices.DeleteFunc(slices.Clone(listing.Files), func(f cluster.FileVersion) bool { return want[f.Path] == "" })
	if err := from.fetch(t.Context(), files, from.work); err != nil || len(files) != len(want) {
		t.Errorf("the fetch of %d files ends with %v", len(files), err)
	}
	for _, f := range files {
		if text, _ := os.ReadFile(from.work.file(f)); string(text) != want[f.Path] {
			t.Errorf("%q with %s has %q, want %q", f.Path, describeAccess(f), text, want[f.Path])
		}
	}
}

// isOpen reports whether a process may have a file open.
func isOpen(name string) bool {
	file, err := os.Open(name)
	if err != nil {
		return true
	}
	defer file.Close()
	_, err = unix.FcntlInt(file.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	return err != nil
}

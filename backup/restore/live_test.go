package restore

import (
	"archive/zip"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node/config"
)

// rivals are the application's file, and a secret with the same size and time that it can rename.
type rivals struct {
	*Host
	own, secret string
}

// forEachSecret runs a test for each way in which a secret can differ from the application's file.
func forEachSecret(t *testing.T, test func(*testing.T, rivals)) {
	closers := map[string]func(string) error{"mode": func(file string) error { return os.Chmod(file, 0o600) }}
	if os.Geteuid() == 0 {
		closers["user"] = func(file string) error { return os.Chown(file, 4711, -1) }
		closers["group"] = func(file string) error { return os.Chown(file, -1, 4711) }
	}
	for name, closeFile := range closers {
		t.Run(name, func(t *testing.T) {
			r := newRivals(t)
			must(t, closeFile(r.secret))
			test(t, r)
		})
	}
}

func newRivals(t *testing.T) rivals {
	h := newHost(t)
	dir := h.Layout.Root + "/data"
	h.Config.Files = []config.Folder{{Path: dir}}
	r := rivals{h, dir + "/own", dir + "/secret"}
	must(t, os.Mkdir(dir, 0o755))
	for file, text := range map[string]string{r.own: "public", r.secret: "secret"} {
		must(t, os.WriteFile(file, []byte(text), 0o640))
		must(t, os.Chmod(file, 0o640))
		must(t, os.Chtimes(file, time.Unix(1, 0), time.Unix(1, 0)))
	}
	return r
}

// list returns the application's file and the secret.
func (r rivals) list(t *testing.T) (own, secret cluster.FileVersion) {
	files, err := r.walk()
	must(t, err)
	return files[1], files[2]
}

// snapshot returns the files of a snapshot. It calls change between the walk and the first copy.
func (r rivals) snapshot(t *testing.T, change func()) []cluster.FileVersion {
	r.Show = &onFirstFile{do: change}
	w := &snapshotWriter{zip.NewWriter(io.Discard), Manifest{SHA256: map[string]string{}}}
	must(t, r.addFiles(t.Context(), w))
	return w.Files
}

type onFirstFile struct {
	notes
	do func()
}

func (o *onFirstFile) Tick(text string) {
	if strings.HasPrefix(text, "1 of ") {
		o.do()
	}
}

func TestSnapshotKeepsTheOwnerOfItsData(t *testing.T) {
	forEachSecret(t, func(t *testing.T, r rivals) {
		must(t, os.Chtimes(r.secret, time.Unix(2, 0), time.Unix(2, 0)))
		own, secret := r.list(t)
		got := r.snapshot(t, func() { must(t, os.Rename(r.secret, r.own)) })[1]
		if got.Path != own.Path || got.Mode != secret.Mode || *got.Owner != *secret.Owner ||
			!got.Written.Equal(secret.Written) {
			t.Errorf("got %v of %v, want %v of %v", got, got.Owner, secret, secret.Owner)
		}
	})
}

func TestSnapshotSkipsAFileThatBecomesAFIFO(t *testing.T) {
	r := newRivals(t)
	_, secret := r.list(t)
	files := r.snapshot(t, func() {
		must(t, os.Remove(r.own))
		must(t, syscall.Mkfifo(r.own, 0o640))
	})
	if len(files) != 2 || files[1].Path != secret.Path {
		t.Errorf("got %v, want the folder and the other file", files)
	}
}

func TestRestoreKeepsTheOwnerOfALiveFile(t *testing.T) {
	forEachSecret(t, func(t *testing.T, r rivals) {
		own, _ := r.list(t)
		from, to := &past{Host: r.Host}, stage(t.TempDir())
		must(t, os.Rename(r.secret, r.own))
		if err := from.fetch(t.Context(), []cluster.FileVersion{own}, to); err == nil || to.has(own) {
			t.Errorf("got %v, want a refusal to stage the secret as the application's file", err)
		}

		// A restore chooses its files twice. The name may lead to the secret only the first time.
		files, err := r.walk()
		must(t, err)
		must(t, from.fetch(t.Context(), files[1:], to))
		if !to.has(files[1]) || to.has(own) {
			t.Error("the stage must have the secret, but not as the application's file")
		}
	})
}

// A restore chooses its files again after the backup for an undo. By then the application may have
// put its own file in the place of a secret whose version is in the stage.
func TestRestoreKeepsTheOwnerOfAStagedVersion(t *testing.T) {
	forEachSecret(t, func(t *testing.T, r rivals) {
		own, secret := r.list(t)
		at := own.Changed.Add(-time.Minute)
		own.ID = "the backup for an undo"
		secret.Path, secret.Node, secret.Changed, secret.Replaced = own.Path, "b", time.Time{}, at.Add(time.Second)
		choose := func(later ...cluster.FileVersion) cluster.FileVersion {
			files, _ := backups.FilesAt(at, backups.Listing{}, backups.Listing{At: time.Now(), Files: later},
				backups.Versions{Folders: r.folders(), Kept: []cluster.FileVersion{secret}, Reach: true})
			return files[0]
		}
		to := stage(t.TempDir())
		must(t, to.put(choose(), func() (io.ReadCloser, error) { return os.Open(r.secret) }))
		if second := choose(own); to.has(second) && describeAccess(second) != describeAccess(secret) {
			t.Errorf("the restore would install the secret with %s", describeAccess(second))
		}
	})
}

// The walk and the open file must agree on the bits above the permissions.
func TestRestoreTakesALiveFileWithSpecialBits(t *testing.T) {
	r := newRivals(t)
	must(t, os.Chmod(r.own, 0o750|os.ModeSetuid|os.ModeSetgid|os.ModeSticky))
	own, _ := r.list(t)
	must(t, (&past{Host: r.Host}).fetch(t.Context(), []cluster.FileVersion{own}, stage(t.TempDir())))
}

// The application renames a file that the snapshot has listed, and not copied yet.
func TestSnapshotWarnsOfAFileThatItMisses(t *testing.T) {
	r := newRivals(t)
	r.snapshot(t, func() { must(t, os.Rename(r.own, r.own+".read")) })
	if said := r.Show.(*onFirstFile).text; !strings.Contains(said, `lacks 1 file, such as "/data/own"`) {
		t.Errorf("the snapshot says %q", said)
	}
}

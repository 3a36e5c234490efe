package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Whoever can write to the shared directory plants links there. That needs no key.
func TestLinksInTheRepositoryDoNotReachTheDatabase(t *testing.T) {
	t.Parallel()
	r, ctx := newRepository(t, pgtest.Dir(t), "127.71.5.33"), t.Context()
	db, backups := r.Database, filepath.Join(r.Database.Path, "backup/understudy")
	r.saveDatabase(t)
	version := filepath.Join(db.Local.DataDir, "PG_VERSION")
	want, err := os.ReadFile(version)
	must(t, err)
	attack := func(link, target string, victim func() error) {
		t.Helper()
		must(t, os.RemoveAll(link))
		must(t, os.Symlink(target, link))
		if err := victim(); !strings.Contains(fmt.Sprint(err), "Permission denied") {
			t.Errorf("with a link to %s: got %v, want a refusal; does this kernel have Landlock?", target, err)
		}
		must(t, os.RemoveAll(link))
		if got, err := os.ReadFile(version); string(got) != string(want) {
			t.Errorf("with a link to %s: PG_VERSION holds %.20q, %v", target, got, err)
		}
	}

	expire := func() error { return db.Expire(ctx) }
	attack(filepath.Join(backups, "backup.info.pgbackrest.tmp"), version, expire)
	attack(filepath.Join(backups, "20000101-000000F"), db.Local.SocketDir, expire)
	attack(filepath.Join(backups, "20000101-000000F"), db.Local.DataDir, expire)
	if _, err := os.Stat(filepath.Join(db.Local.SocketDir, fmt.Sprint(".s.PGSQL.", db.Local.Port))); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(filepath.Join(db.Local.DataDir, "global/pg_control")); err != nil {
		t.Error(err)
	}
}

// pgBackRest ends a backup by copying its manifest inside the repository, and does not encrypt that
// copy again. A link in place of the source would give away its environment, which has the key.
func TestLinksInTheRepositoryDoNotRevealTheKey(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.5.133")
	ctx, cancel := context.WithCancel(t.Context())
	var dir string
	var once sync.Once
	var attack sync.WaitGroup
	err := r.Database.Backup(ctx, true, "a", nil, func(string) {
		once.Do(func() {
			dirs, _ := filepath.Glob(filepath.Join(r.Database.Path, "backup/understudy/*F"))
			dir = strings.Join(dirs, "")
			swap := linkWhenOpened(t, filepath.Join(dir, "backup.manifest.copy.pgbackrest.tmp"), "/proc/self/environ")
			attack.Go(func() { swap(ctx) })
		})
	})
	cancel()
	attack.Wait()
	if !strings.Contains(fmt.Sprint(err), "Permission denied") {
		t.Errorf("got %v, want a refusal; does this kernel have Landlock?", err)
	}
	if copied, _ := os.ReadFile(filepath.Join(dir, "backup.manifest")); strings.Contains(string(copied), r.Database.Key) {
		t.Error("the repository holds the key")
	}
}

// If pgBackRest is to create a repository and finds one, it replaces a missing archive.info.copy
// with a plain copy of archive.info.
func TestCreatingTheRepositoryDoesNotRevealTheKey(t *testing.T) {
	t.Parallel()
	db, ctx := repositoryOf(t, pgtest.New(t, "127.71.5.135", pgtest.Fresh), pgtest.Dir(t)).Database, t.Context()
	info, backups := filepath.Join(db.Path, "archive/understudy/archive.info"), filepath.Join(db.Path, "backup")
	must(t, errors.Join(os.Remove(info+".copy"), os.Rename(backups, backups+".hidden")))
	started := holdReader(t, filepath.Join(db.Local.DataDir, "global/pg_control"))
	checked := holdReader(t, filepath.Join(backups+".hidden", "understudy/backup.info"))

	created := make(chan error, 1)
	go func() { created <- db.Init(ctx) }()
	started(func() error { return os.Rename(backups+".hidden", backups) })
	checked(func() error { return errors.Join(os.Remove(info), os.Symlink("/proc/self/environ", info)) })
	if err := <-created; !strings.Contains(fmt.Sprint(err), "Permission denied") {
		t.Errorf("got %v, want a refusal; does this kernel have Landlock?", err)
	}
	if copied, _ := os.ReadFile(info + ".copy"); strings.Contains(string(copied), db.Key) {
		t.Error("the repository holds the key")
	}
}

// holdReader takes a lease on a file, which holds up a reader. meanwhile waits for that reader,
// calls do, and lets the reader continue.
func holdReader(t *testing.T, file string) (meanwhile func(do func() error)) {
	f, err := os.Open(file)
	must(t, err)
	t.Cleanup(func() { f.Close() })
	_, err = unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	must(t, err)
	return func(do func() error) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		must(t, wait.Until(ctx, 5*time.Millisecond, func() (bool, error) {
			lease, err := unix.FcntlInt(f.Fd(), unix.F_GETLEASE, 0)
			return lease != unix.F_WRLCK, err
		}))
		must(t, errors.Join(do(), f.Close()))
	}
}

// linkWhenOpened creates a file with a lease, which holds up a writer. swap waits for that writer,
// replaces the file with a link, and lets the writer continue.
func linkWhenOpened(t *testing.T, file, target string) (swap func(context.Context)) {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_RDONLY, 0o600)
	if err == nil {
		_, err = unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_RDLCK)
	}
	if err := errors.Join(err, f.Chmod(0o666)); err != nil {
		t.Error(err)
	}
	return func(ctx context.Context) {
		defer f.Close()
		err := wait.Until(ctx, 5*time.Millisecond, func() (bool, error) {
			lease, err := unix.FcntlInt(f.Fd(), unix.F_GETLEASE, 0)
			return lease == unix.F_UNLCK, err
		})
		if err := errors.Join(err, os.Remove(file), os.Symlink(target, file)); err != nil {
			t.Error(err)
		}
	}
}

// pgBackRest may read little while it prepares the repository for another database, as after a
// major upgrade. That must be enough, also if the data directory is a link.
func TestRepositoryTakesAnotherDatabaseBehindALink(t *testing.T) {
	t.Parallel()
	db, ctx := repositoryOf(t, pgtest.New(t, "127.71.5.136", pgtest.Fresh), pgtest.Dir(t)).Database, t.Context()
	former, err := db.Info(ctx)
	must(t, err)
	other := pgtest.New(t, "127.71.5.137", pgtest.Fresh)
	db.Local.DataDir = filepath.Join(other.Root, "link")
	must(t, errors.Join(os.Symlink(other.DataDir, db.Local.DataDir), db.Init(ctx)))
	if now, err := db.Info(ctx); err != nil || now.SystemID == former.SystemID {
		t.Errorf("got database %s (%v), want another one than %s", now.SystemID, err, former.SystemID)
	}
}

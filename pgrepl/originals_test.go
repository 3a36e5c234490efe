package pgrepl_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A database superuser can replace PostgreSQL's files. Root must not copy a secret for it when an
// operator runs start or join.
func TestRootCopiesNoSecretForPostgres(t *testing.T) {
	t.Parallel()
	n := newNode(t, pgtest.NewCA(t), "node-a", "127.62.3.99")
	secret := filepath.Join(filepath.Dir(n.Instance.ConfigFile), "ca.key")
	must(t, os.WriteFile(secret, []byte("# secret\n"), 0o000)) // only root can read it
	ident := filepath.Join(filepath.Dir(n.Instance.ConfigFile), "pg_ident.conf")
	must(t, os.Remove(ident))
	must(t, os.Symlink(secret, ident))
	if err := n.Setup.Prepare(ctxOf(t)); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got %v, want a permission error", err)
	}
}

// linkToRootsFolder replaces a folder with a link to one that only root can write to.
func linkToRootsFolder(t *testing.T, dir string) (target string) {
	t.Helper()
	target = pgtest.Dir(t)
	must(t, os.CopyFS(target, os.DirFS(dir)))
	must(t, os.Chmod(target, 0o575)) // root's group must not count either
	t.Cleanup(func() { _ = os.Chmod(target, 0o755) })
	must(t, os.RemoveAll(dir))
	must(t, os.Symlink(target, dir))
	return target
}

// A file of PostgreSQL's user in a folder such as /etc/tmpfiles.d would make that user root.
func TestRootWritesNothingForPostgres(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.3.93")
	target := linkToRootsFolder(t, filepath.Join(filepath.Dir(n.Instance.ConfigFile), "conf.d"))
	if got := n.Setup.Preflight(ctxOf(t)); len(got) != 1 || !strings.Contains(got[0].What, "cannot write") {
		t.Errorf("got the problems %v, want one about conf.d", got)
	}
	if err := n.Setup.Prepare(ctxOf(t)); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got %v, want a permission error", err)
	}
	if files, err := os.ReadDir(target); err != nil || len(files) > 0 {
		t.Errorf("root's folder holds %v, %v", files, err)
	}
}

// With a link to /etc, the folder that Release deletes would be /etc/understudy.
func TestRootDeletesNothingForPostgres(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.3.92")
	etc := filepath.Dir(n.Instance.ConfigFile)
	must(t, os.Mkdir(filepath.Join(etc, "understudy"), 0o755))
	target := linkToRootsFolder(t, etc)
	if err := n.Setup.Release(ctxOf(t)); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got %v, want a permission error", err)
	}
	_, err := os.Stat(filepath.Join(target, "understudy"))
	must(t, err)
}

func TestRootDeletesNoScratchDirectoryBehindALink(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.3.89")
	dir := n.Instance.DataDir + ".restore"
	must(t, os.Mkdir(dir, 0o755))
	linkToRootsFolder(t, filepath.Dir(dir))
	if _, err := n.NewScratch(dir, 0); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("got %v, want a permission error", err)
	}
	_, err := os.Stat(dir)
	must(t, err)
}

// /dev/null stands for /dev/tty. Every user may open it, and in root's process it is root's
// terminal.
func TestLinksLeadToNoDevice(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.3.189")
	dir := n.Instance.DataDir
	link := func(name string) string {
		file := filepath.Join(dir, name)
		must(t, os.RemoveAll(file))
		must(t, os.Symlink("/dev/null", file))
		return file
	}
	link("pg_wal/00000002.history")
	if _, err := n.Data.History(ctxOf(t), 2); err == nil {
		t.Error("History reads a device")
	}
	if n.Copier.AddToHistory(dir, 2, "# comment") == nil {
		t.Error("AddToHistory reads a device")
	}
	scratch, err := n.NewScratch(dir+".restore", 0)
	must(t, err)
	defer scratch.Close()
	dir = scratch.DataDir
	file := link("postgresql.conf")
	must(t, scratch.MakeStandalone())
	if text, _ := os.ReadFile(file); len(text) == 0 {
		t.Error("a scratch server's file is written to a device")
	}
}

// Errors reach the log and Consul, and the mark of a complete copy holds eight bytes of pg_control.
func TestLinksInTheDataDirectoryRevealNoSecret(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.62.3.91")
	secret := filepath.Join(pgtest.Dir(t), "operator.token")
	must(t, os.WriteFile(secret, []byte("swordfish\n"), 0o000)) // only root can read it
	user, err := command.As(n.Instance.SystemUser)
	must(t, err)
	link := func(name string) {
		file := filepath.Join(n.Instance.DataDir, name)
		must(t, os.RemoveAll(file))
		must(t, user.Do(func() error { return os.Symlink(secret, file) }))
	}
	link("pg_wal/00000002.history")
	if _, err := n.Data.History(ctxOf(t), 2); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("History: got %v, want a permission error", err)
	}
	link("PG_VERSION")
	for _, p := range n.Setup.Preflight(ctxOf(t)) {
		if strings.Contains(p.What, "swordfish") {
			t.Errorf("Preflight: %s", p.What)
		}
	}
	link("global/pg_control")
	if err := n.Data.MarkComplete(ctxOf(t)); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("MarkComplete: got %v, want a permission error", err)
	}
}

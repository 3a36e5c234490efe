package pgrepl_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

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

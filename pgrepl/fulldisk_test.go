package pgrepl_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// The disk of /etc/postgresql is full, and that of the database is not. The standby must still
// answer an election, and take over.
func TestFailoverWithAFullSystemDisk(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return
	}
	ctx := ctxOf(t)
	_, b := newPair(t, "127.10.215.11", "127.10.215.12")
	must(t, b.Access.AllowClients(ctx, true))
	dir, saved := filepath.Dir(b.Server.ConfigFile), t.TempDir()
	must(t, exec.Command("cp", "-a", dir+"/.", saved).Run())
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	must(t, exec.Command("cp", "-a", saved+"/.", dir).Run())
	if err := os.WriteFile(filepath.Join(dir, "filler"), make([]byte, 2<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the disk did not fill up: %v", err)
	}

	_, err := b.Replication.Detach(ctx)
	must(t, err)
	must(t, b.PreparePromotion(ctx, "2", []string{"node-a"}, cluster.Quorum{Members: []string{"node-a"}, K: 1}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	must(t, b.Access.AllowClients(ctx, true))
	b.sql(t, "create table written ()")
}

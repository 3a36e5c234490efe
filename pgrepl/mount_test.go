package pgrepl_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A standby runs on one disk, and the operator mounts another one with an earlier copy. The server
// writes pg_control by its absolute path, and so to the wrong copy. That copy would skip the WAL
// before the new checkpoint.
func TestADiskIsMountedOverARunningStandby(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk can be mounted")
		return
	}
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.216.11", "127.10.216.12")
	a.sql(t, "create table written (n int)")
	catchUp := func() {
		end := a.query(t, "select pg_current_wal_flush_lsn()::text")
		waitFor(t, "node-b has replayed", func() bool {
			return b.query(t, "select (pg_last_wal_replay_lsn() >= '"+end+"')::text") == "true"
		})
	}
	a.sql(t, "checkpoint")
	catchUp()
	b.Stop(t)
	folder, disk := filepath.Dir(b.Instance.DataDir), filepath.Join(b.Root, "disk")
	must(t, os.RemoveAll(glob(t, b, ".old-*")[0]))
	must(t, exec.Command("cp", "-a", folder, disk).Run())

	b.boot(t)
	a.sql(t, "insert into written values (1)")
	a.sql(t, "select pg_switch_wal()")
	a.sql(t, "checkpoint")
	catchUp()
	must(t, syscall.Mount(disk, folder, "", syscall.MS_BIND, ""))
	t.Cleanup(func() { _ = syscall.Unmount(folder, syscall.MNT_DETACH) })
	b.Stop(t)

	if b.Data.Complete() {
		b.boot(t)
		catchUp()
		t.Fatalf("the mounted copy counts as complete, and has %s of 1 rows", b.query(t, "select count(*)::text from written"))
	}
	if b.CountStart() == nil {
		t.Fatal("the unit starts the mounted copy")
	}
	must(t, b.Copier.Clone(ctx, a.upstream(), nil))
	b.boot(t)
	catchUp()
	if rows := b.query(t, "select count(*)::text from written"); rows != "1" || !b.Data.Complete() || len(glob(t, b, ".old-*")) != 1 {
		t.Errorf("after the clone: %s of 1 rows; complete: %v; kept: %v", rows, b.Data.Complete(), glob(t, b, ".old-*"))
	}
}

// The unit and Complete agree, and only a data directory that has missed a start is outdated.
func TestCountOfStarts(t *testing.T) {
	t.Parallel()
	n := newNode(t, pgtest.NewCA(t), "node-a", "127.10.216.13")
	must(t, n.Data.MarkComplete(ctxOf(t)))
	files := []string{n.Instance.DataDir + ".starts", filepath.Join(filepath.Dir(n.Instance.ConfigFile), "understudy/starts")}
	const missing, unwritable = "missing", "unwritable"
	for name, c := range map[string]struct {
		before, after [2]string // on the disk, and on the node
		outdated      bool
	}{
		"the first start":                {before: [2]string{missing, missing}, after: [2]string{"1\n", "1\n"}},
		"a restart":                      {before: [2]string{"9\n", "9\n"}, after: [2]string{"10\n", "10\n"}},
		"a power cut between the writes": {before: [2]string{"10\n", "9\n"}, after: [2]string{"11\n", "11\n"}},
		"a power cut in the first write": {before: [2]string{"", missing}, after: [2]string{"1\n", "1\n"}},
		"the node's count was deleted":   {before: [2]string{"3\n", missing}, after: [2]string{"4\n", "4\n"}},
		"the disk refuses the write":     {before: [2]string{unwritable, missing}},
		"the node refuses the write":     {before: [2]string{"3\n", unwritable}, after: [2]string{"4\n", ""}},
		"an earlier copy":                {before: [2]string{"9\n", "10\n"}, after: [2]string{"9\n", "10\n"}, outdated: true},
		"a copy without a count":         {before: [2]string{missing, "1\n"}, after: [2]string{"", "1\n"}, outdated: true},
	} {
		for i, file := range files {
			must(t, os.RemoveAll(file))
			switch c.before[i] {
			case missing:
			case unwritable:
				must(t, os.WriteFile(file, nil, 0o444))
			default:
				must(t, os.WriteFile(file, []byte(c.before[i]), 0o600))
				n.Own(t, file)
			}
		}
		if complete, err := n.Data.Complete(), n.CountStart(); complete == c.outdated || (err != nil) != c.outdated {
			t.Errorf("%s: complete: %v; start: %v", name, complete, err)
		}
		for i, file := range files {
			if text, _ := os.ReadFile(file); string(text) != c.after[i] {
				t.Errorf("%s: %s has %q, want %q", name, file, text, c.after[i])
			}
		}
	}
}

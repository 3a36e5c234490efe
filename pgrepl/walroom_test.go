package pgrepl_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestCheckRoomForWAL(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.9.54")
	check := func(slots, keep, want string) {
		t.Helper()
		conf := "max_wal_size = 32MB\nmax_slot_wal_keep_size = " + slots + "\nwal_keep_size = " + keep + "\n"
		must(t, os.WriteFile(filepath.Join(n.Instance.DataDir, "postgresql.auto.conf"), []byte(conf), 0o600))
		got, err := n.Settings.CheckRoomForWAL(ctxOf(t))
		if err != nil || !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("with %s for slots and %s to keep: got %q, %v; want %q", slots, keep, got, err, want)
		}
	}
	check("16MB", "0", "")
	check("-1", "0", "")
	check("10TB", "1GB", "may keep 10485792 MB")
	check("16MB", "10TB", "may keep 10485792 MB")

	// The WAL that is on the disk counts as room. The file is sparse.
	file := filepath.Join(n.Instance.DataDir, "pg_wal", "kept")
	must(t, os.WriteFile(file, nil, 0o600))
	must(t, os.Truncate(file, 10<<40))
	check("10TB", "1GB", "")
}

// primaryOnSmallDisk has room for about twelve segments of WAL. Mounting its disk needs root.
func primaryOnSmallDisk(t *testing.T, maxWALSize string) *node {
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	parent, kept := filepath.Dir(a.Instance.DataDir), a.Instance.Root+"/kept"
	must(t, os.Rename(a.Instance.DataDir, kept))
	must(t, syscall.Mount("tmpfs", parent, "tmpfs", 0, "size=240m,mode=0755"))
	t.Cleanup(func() { _ = syscall.Unmount(parent, syscall.MNT_DETACH) })
	a.Own(t, parent)
	must(t, exec.Command("cp", "-a", kept, a.Instance.DataDir).Run())
	activate(t, a)
	for _, setting := range []string{"wal_keep_size = '16MB'", "min_wal_size = '32MB'", "max_wal_size = '" + maxWALSize + "'"} {
		a.sql(t, "alter system set "+setting)
	}
	a.sql(t, "select pg_reload_conf()")
	return a
}

const fillSegmentSQL = "select pg_switch_wal() from (select pg_logical_emit_message(false, 'x', 'y')) x"

// The disk has less room than max_slot_wal_keep_size, and node-b is off.
func TestSlotsOfAMissingStandbyDoNotFillTheDisk(t *testing.T) {
	t.Parallel()
	a, ctx := primaryOnSmallDisk(t, "64MB"), ctxOf(t)
	must(t, a.Divergence.Keep(ctx))
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	const slot = "select restart_lsn::text from pg_replication_slots where slot_name = 'understudy_1_node_b'"
	first := a.query(t, slot)
	for segment := range 24 {
		a.sql(t, fillSegmentSQL)
		a.sql(t, "checkpoint")
		must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
		if now := a.query(t, slot); segment < 6 && now != first {
			t.Fatalf("the slot was released after %d segments, while the disk had room", segment+1)
		}
	}
}

// A new slot begins at the last checkpoint, however much WAL follows. A promotion waits for it.
func TestSlotsAreCreatedOnANearlyFullDisk(t *testing.T) {
	t.Parallel()
	a := primaryOnSmallDisk(t, "1GB")
	a.sql(t, "checkpoint")
	for range 8 {
		a.sql(t, fillSegmentSQL)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
}

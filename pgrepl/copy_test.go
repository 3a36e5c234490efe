package pgrepl_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func glob(t *testing.T, n *node, suffix string) []string {
	t.Helper()
	found, err := filepath.Glob(n.Instance.DataDir + suffix)
	must(t, err)
	return found
}

// A canceled or failed clone leaves the data directory unchanged. A successful one keeps the two
// previous directories, and always that of another database.
func TestCloneKeepsOldDirectories(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	a.sql(t, "create table notes as select generate_series(1, 200000) n")
	b := newNode(t, ca, "node-b", "127.10.2.12", pgtest.Fresh)
	before, err := b.Data.ControlData(ctx)
	must(t, err)

	if err := b.Copier.Clone(ctx, a.upstream(), nil); err == nil || !strings.Contains(err.Error(), "understudy_1_node_b") {
		t.Errorf("clone without a slot: %v", err)
	}
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	wrong := a.upstream()
	wrong.SystemID = "1"
	if err := b.Copier.Clone(ctx, wrong, nil); !errors.Is(err, pgrepl.ErrForeign) {
		t.Errorf("clone of another cluster: %v", err)
	}
	stopped, cancel := context.WithCancel(ctx)
	copying := false
	err = b.Copier.Clone(stopped, a.upstream(), func(line string) {
		copying = copying || strings.HasPrefix(line, "copying")
		if strings.Contains(line, "kB") {
			cancel()
		}
	})
	if !errors.Is(err, context.Canceled) || !copying {
		t.Errorf("cancelled clone: %v", err)
	}
	if after, err := b.Data.ControlData(ctx); err != nil || after.SystemID != before.SystemID || b.Data.Complete() {
		t.Errorf("a clone that failed changed the data directory: %v %v", after, err)
	}
	must(t, os.MkdirAll(b.Instance.DataDir+".clone/left", 0o700)) // by a process that was killed
	b.Own(t, b.Instance.DataDir+".clone")

	for range 4 {
		must(t, b.Copier.Clone(ctx, a.upstream(), nil))
		if !b.Data.Complete() {
			t.Fatal("the clone is not complete")
		}
		waitFor(t, "the slot is free", func() bool {
			return a.query(t, "select active::text from pg_replication_slots where slot_name = 'understudy_1_node_b'") == "false"
		})
	}
	old := glob(t, b, ".old-*")
	if len(old) != 3 {
		t.Fatalf("unexpected number of old directories: %v", old)
	}
	if out, err := exec.Command(filepath.Join(pgtest.BinDir, "pg_controldata"), old[0]).Output(); !strings.Contains(string(out), before.SystemID) {
		t.Errorf("%s is not the other database: %v\n%s", old[0], err, out)
	}
	if left := glob(t, b, ".clone"); len(left) > 0 {
		t.Errorf("temporary directories remain: %v", left)
	}
	b.boot(t)
	if err := b.Copier.Clone(ctx, a.upstream(), nil); !errors.Is(err, pgrepl.ErrRunning) {
		t.Errorf("clone over a running server: %v", err)
	}
}

// The data that a node had before it joined is kept under a new name.
func TestFirstCloneKeepsTheOldData(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newClonePair(t, pgtest.Fresh)
	before, err := b.Data.ControlData(ctx)
	must(t, err)
	_, err = a.Settings.ApplyShared(ctx, cluster.PostgresSettings{"temp_file_limit": "0"}) // a clone needs no temporary file
	must(t, err)
	must(t, os.Remove(filepath.Join(a.Instance.DataDir, "postgresql.auto.conf"))) // as after a restore
	must(t, b.Copier.Clone(ctx, a.upstream(), nil))
	if len(glob(t, b, "/postgresql.auto.conf")) != 1 {
		t.Error("the clone has no postgresql.auto.conf, so its server logs that all the time")
	}
	old := glob(t, b, ".old-*")
	if len(old) != 1 {
		t.Fatalf("unexpected number of old directories: %v", old)
	}
	out, err := exec.Command(filepath.Join(pgtest.BinDir, "pg_controldata"), old[0]).Output()
	must(t, err)
	if !strings.Contains(string(out), before.SystemID) {
		t.Errorf("%s is not the former data directory:\n%s", old[0], out)
	}
}

// A clone that cannot fit does not start.
func TestCloneChecksSpaceFirst(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := newPrimary(t, ca, "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	// A sparse file adds to the size of the database without using space.
	oid := a.query(t, "select oid::text from pg_database where datname = 'postgres'")
	hole, err := os.Create(filepath.Join(a.Instance.DataDir, "base", oid, "hole"))
	must(t, err)
	must(t, errors.Join(hole.Truncate(8<<40), hole.Close()))
	b := newNode(t, ca, "node-b", "127.10.2.12")
	err = b.Copier.Clone(ctx, a.upstream(), nil)
	if !errors.Is(err, pgrepl.ErrNoSpace) || !strings.Contains(err.Error(), "MB are needed") || !strings.Contains(err.Error(), "MB are free") {
		t.Errorf("clone of 8 TB: %v", err)
	}
	if _, err := b.Data.ControlData(ctx); err != nil {
		t.Errorf("the data directory: %v", err)
	}
}

// If the disk fills up during a clone, the error gives the space needed, and no data is lost. Only
// root can mount a small disk; TestCopyError covers what it can without root.
func TestDiskFillsUp(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		return
	}
	ctx := ctxOf(t)
	a, b := newClonePair(t)
	parent, kept := filepath.Dir(b.Instance.DataDir), b.Instance.Root+"/kept"
	must(t, os.Rename(b.Instance.DataDir, kept))
	must(t, syscall.Mount("tmpfs", parent, "tmpfs", 0, "size=450m,mode=0755"))
	t.Cleanup(func() { syscall.Unmount(parent, syscall.MNT_DETACH) })
	b.Own(t, parent)
	if out, err := exec.Command("cp", "-a", kept, b.Instance.DataDir).CombinedOutput(); err != nil {
		t.Fatalf("copy: %v: %s", err, out)
	}
	filled := false
	err := b.Copier.Clone(ctx, a.upstream(), func(string) {
		if !filled {
			filled = true
			out, err := exec.Command("dd", "if=/dev/zero", "of="+parent+"/other", "bs=1M").CombinedOutput()
			if err == nil {
				t.Errorf("the disk did not fill up: %s", out)
			}
		}
	})
	if !errors.Is(err, pgrepl.ErrNoSpace) || !strings.Contains(err.Error(), "MB are needed") {
		t.Errorf("clone on a full disk: %v", err)
	}
	if _, err := b.Data.ControlData(ctx); err != nil || len(glob(t, b, ".clone")) > 0 {
		t.Errorf("the data directory: %v; left: %v", err, glob(t, b, ".clone"))
	}
}

// Two processes never write to the same data directory.
func TestOneCloneAtATime(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newClonePair(t)
	other, err := pgrepl.New(configOf(b.Instance, "node-b"))
	must(t, err)
	var second error
	must(t, b.Copier.Clone(ctx, a.upstream(), func(string) {
		if second == nil {
			second = other.Copier.Clone(ctx, a.upstream(), nil)
		}
	}))
	if !errors.Is(second, pgrepl.ErrBusy) {
		t.Errorf("a second clone: %v", second)
	}
}

// A standby with a lower max_connections than its primary would refuse to start.
func TestStandbyGetsTheLimitsOfItsPrimary(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	ca := pgtest.NewCA(t)
	a := bareNode(t, ca, "node-a", "127.10.2.11")
	f, err := os.OpenFile(a.Instance.ConfigFile, os.O_APPEND|os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteString("max_connections = 150\n")
	must(t, errors.Join(err, f.Close()))
	activate(t, a)
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newStandby(t, ca, "node-b", "127.10.2.12", a)
	if got := b.query(t, "show max_connections"); got != "150" {
		t.Errorf("max_connections is %s, want 150", got)
	}
	must(t, b.Setup.Prepare(ctx)) // again
	b.Instance.Stop(t)
	b.boot(t)
	if got := b.query(t, "show max_connections"); got != "150" {
		t.Errorf("max_connections is %s after the second Prepare, want 150", got)
	}
}

// A rewind marks the directory before its first change, and a clone repairs it.
func TestUnfinishedRewindNeverStarts(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
	a.sql(t, "create table notes as select generate_series(1, 100000) n")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the rows", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "insert into notes select generate_series(1, 100000)") // lost with the old timeline
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	fork, err := b.Replication.Promote(ctx)
	must(t, err)
	at := a.Monitor.Observe(ctx).Position
	history, err := b.Data.History(ctx, fork.Timeline)
	must(t, err)
	if history.Contains(fork.Timeline, at) {
		t.Fatalf("%v is not seen as diverged from %v", at, history)
	}
	if err := a.Copier.Rewind(ctx, b.upstream(), nil); !errors.Is(err, pgrepl.ErrRunning) {
		t.Errorf("rewind of a running server: %v", err)
	}
	a.Kill(t)

	stopped, cancel := context.WithCancel(ctx)
	if err := a.Copier.Rewind(stopped, b.upstream(), func(string) { cancel() }); !errors.Is(err, context.Canceled) {
		t.Errorf("interrupted rewind: %v", err)
	}
	if err := pgtest.PrepareBoot(a.Instance.DataDir); !errors.Is(err, pgrepl.ErrRewinding) {
		t.Errorf("boot after an interrupted rewind: %v", err)
	}
	if _, err := os.Stat(a.Instance.DataDir + ".rewinding"); err != nil {
		t.Errorf("the marker for the unit's guard is missing: %v", err)
	}
	if a.Data.Complete() {
		t.Error("a half-rewound directory counts as complete")
	}
	if err := a.Copier.Rewind(ctx, b.upstream(), nil); !errors.Is(err, pgrepl.ErrRewinding) {
		t.Errorf("second rewind: %v", err)
	}
	must(t, a.Copier.Clone(ctx, b.upstream(), nil))
	a.boot(t)
	a.waitStreaming(t)
	if got := b.query(t, "select count(*)::text from notes"); got != "100000" {
		t.Errorf("%s rows, want 100000", got)
	}
}

// An old primary that was killed with unreplicated commits comes back without them.
func TestRewindOfDivergedPrimary(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
	a.sql(t, "create table notes as select generate_series(1, 1000) n")
	end := a.Monitor.Observe(ctx).Position.LSN
	waitFor(t, "the standby has the rows", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	a.sql(t, "update notes set n = -n")
	must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	must(t, b.Access.AllowClients(ctx, true))
	b.sql(t, "insert into notes values (1001)")
	b.sql(t, "alter role understudy_replica set statement_timeout = '1ms'") // the role's settings must not affect a rewind
	b.sql(t, "alter role understudy_replica set work_mem = '64kB'")
	b.sql(t, "alter role understudy_replica set temp_file_limit = 0")
	b.sql(t, "revoke connect on database postgres from public")
	b.sql(t, "alter system set listen_addresses = '127.10.2.12'")
	a.Kill(t)
	must(t, a.Copier.Rewind(ctx, b.upstream(), nil)) // takes the checkpoint on b that it needs
	if auto, err := os.ReadFile(filepath.Join(a.Instance.DataDir, "postgresql.auto.conf")); err != nil || bytes.Contains(auto, []byte("listen_addresses")) {
		t.Fatalf("the old primary would listen on the address of the new one: %v\n%s", err, auto)
	}
	a.boot(t)
	a.waitStreaming(t)
	waitFor(t, "the old primary has the rows of the new one", func() bool {
		return a.query(t, "select count(*) || ' ' || min(n) from notes") == "1001 1"
	})
	if !a.Data.Complete() {
		t.Error("a rewound directory is not complete")
	}
}

// Rewind archives pending segments before pg_rewind deletes them, and copies those that fail.
func TestRewindArchivesFirst(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		address, archive string
		exports          bool
	}{
		"the archive takes it":  {"127.10.9.1", "cp %p ARCHIVE/%f && echo 100%% >&2", true},
		"the archive is broken": {"127.10.9.2", "false", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			ca := pgtest.NewCA(t)
			a := bareNode(t, ca, "node-a", c.address+"1")
			archive := filepath.Join(filepath.Dir(a.Instance.DataDir), "archive")
			must(t, os.Mkdir(archive, 0o755))
			must(t, os.Chmod(archive, 0o777))
			broken := filepath.Join(filepath.Dir(a.ConfigFile), "conf.d", "archive.conf")
			must(t, os.WriteFile(broken, []byte("archive_mode = on\narchive_command = 'false'\n"), 0o644))
			activate(t, a)
			must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
			b := newStandby(t, ca, "node-b", c.address+"2", a)
			a.sql(t, "create table notes as select generate_series(1, 1000) n")
			a.sql(t, "select pg_switch_wal()")
			segment := a.query(t, "select pg_walfile_name(pg_current_wal_lsn() - 1)")
			a.sql(t, "insert into notes values (0)")
			end := a.Monitor.Observe(ctx).Position.LSN
			waitFor(t, "the standby has the rows", func() bool { return b.Monitor.Observe(ctx).Replayed >= end })
			_, err := b.Replication.Detach(ctx)
			must(t, err)
			must(t, b.Replication.SetQuorum(ctx, cluster.Quorum{}))
			_, err = b.Replication.Promote(ctx)
			must(t, err)
			must(t, b.Access.AllowClients(ctx, true))
			must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
			a.sql(t, "update notes set n = -n")
			a.Kill(t)
			finished, err := os.ReadFile(filepath.Join(a.Instance.DataDir, "pg_wal", segment))
			must(t, err)
			must(t, os.WriteFile(broken, []byte("archive_mode = on\narchive_command = '"+strings.ReplaceAll(c.archive, "ARCHIVE", archive)+"'\n"), 0o644))
			if c.exports { // the checkpoints of the export's server must not remove the segment
				must(t, os.RemoveAll(filepath.Join(a.Instance.DataDir, "pg_replslot", "understudy_1_node_b")))
				last := filepath.Join(filepath.Dir(broken), "zz.conf")
				must(t, os.WriteFile(last, []byte("wal_keep_size = 0\n"), 0o644))
				stop, err := pgrepl.StartPrivate(ctx, a.Server)
				must(t, err)
				must(t, stop())
			}
			must(t, a.Copier.Rewind(ctx, b.upstream(), nil))
			where := archive
			if c.archive == "false" {
				where = a.Instance.DataDir + ".unarchived"
			}
			if got, err := os.ReadFile(filepath.Join(where, segment)); err != nil || !bytes.Equal(got, finished) {
				t.Errorf("segment %s in %s is missing or differs: %d bytes, %v", segment, where, len(got), err)
			}
			a.boot(t)
			a.waitStreaming(t)
		})
	}
}

// Only certificates from the cluster's CA may replicate.
func TestForeignCertificate(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newNode(t, pgtest.NewCA(t), "node-b", "127.10.2.12")
	if err := b.Copier.Clone(ctx, a.upstream(), nil); err == nil || !strings.Contains(err.Error(), "certificate") {
		t.Errorf("clone with a foreign certificate: %v", err)
	}
}

// pg_rewind would take the source's pg_control, and so demand checksums of pages that have none.
func TestRewindRefusesSourceWithNewChecksums(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11", pgtest.NoDataChecksums)
	activate(t, a)
	must(t, a.Replication.EnsureSlots(ctx, "1", []string{"node-b"}))
	b := newStandby(t, a.ca, "node-b", "127.10.2.12", a)
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	b.Stop(t)
	if out, err := exec.Command(pgtest.BinDir+"/pg_checksums", "--enable", "--no-sync", b.Instance.DataDir).CombinedOutput(); err != nil {
		t.Fatalf("enable checksums: %v: %s", err, out)
	}
	b.boot(t)
	_, err = b.Replication.Promote(ctx)
	must(t, err)
	a.sql(t, "create table notes as select 1 n")
	a.Kill(t)
	if err := a.Copier.Rewind(ctx, b.upstream(), nil); err == nil || !strings.Contains(err.Error(), "checksums") || !a.Data.Complete() {
		t.Errorf("got %v; want a refusal that leaves the data directory complete", err)
	}
}

// postgres-helper runs with rejected parameters. A rewind that failed for them would leave a data
// directory that needs a clone, and the clone would fail too.
func TestRewindKeepsOldSettingsIfParametersAreRejected(t *testing.T) {
	t.Parallel()
	for name, value := range map[string]string{"wal_level": "replica", "work_mem": "much"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := ctxOf(t)
			a, b := newPair(t, "127.10.2.11", "127.10.2.12")
			_, err := b.Replication.Detach(ctx)
			must(t, err)
			_, err = b.Replication.Promote(ctx)
			must(t, err)
			must(t, b.Replication.EnsureSlots(ctx, "1", []string{"node-a"}))
			a.sql(t, "create table notes as select 1 n")
			a.Kill(t)
			before, err := os.ReadFile(pgrepl.StaticFile(a.ConfigFile))
			must(t, err)

			conf := configOf(a.Instance, "node-a")
			conf.Parameters = map[string]string{name: value}
			s, err := pgrepl.New(conf)
			must(t, err)
			t.Cleanup(s.Close)
			if err := s.Copier.Rewind(ctx, b.upstream(), nil); err != nil {
				t.Error(err)
			}
			if after, _ := os.ReadFile(pgrepl.StaticFile(a.ConfigFile)); !bytes.Equal(after, before) {
				t.Error("the settings have changed")
			}
			if !a.Data.Complete() {
				t.Fatal("the data directory needs a clone")
			}
			a.boot(t)
			a.waitStreaming(t)
		})
	}
}

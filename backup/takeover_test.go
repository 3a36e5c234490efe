package backup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
	"github.com/understudy-ha/understudy/registry"
)

// Another database takes the repository over. The backups of the former one stay for keep_days.
func TestTakeOverKeepsBackups(t *testing.T) {
	t.Parallel()
	dir := pgtest.Dir(t)
	former := newRepository(t, dir, "127.71.1.1")
	former.saveDatabase(t)
	for _, age := range []time.Duration{16 * day, 15 * day, day} {
		former.saveFiles(t, time.Now().Add(-age))
	}

	r := newRepository(t, dir, "127.71.1.2")
	r.saveDatabase(t)
	must(t, r.expireFiles(t.Context(), r.mustList(t), func(string) {}))
	if files := r.mustList(t).Files; len(files) != 2 {
		t.Errorf("%d backups of files are left, want the 2 that cover 14 days", len(files))
	}
	for _, pattern := range []string{"backup/understudy/*F", "archive/understudy/*/*/*.zst"} {
		if found, _ := filepath.Glob(filepath.Join(r.Database.Path, pattern)); len(found) != 2 {
			t.Errorf("pgBackRest has kept %q, want one of each database", found)
		}
	}
}

// A rehearsal has archived timeline 2. The real cluster starts from the same data.
func TestTakeOverOfTheSameTimeline(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.83"), t.Context()
	n.host.Record.Info.SystemID = n.repo.mustList(t).Database.SystemID
	leader, lease := n.task.view.Leader, n.publishLeader(t)
	step := func() error {
		n.update(t, func(*backups.State) {})
		return n.step(ctx)
	}
	must(t, step())
	n.fillSegment(t)
	must(t, step())
	must(t, n.repo.Files.Backup(ctx, backups.FileBackup{At: time.Now(), Cluster: "rehearsal"}, n.host.Layout.Root, []string{"etc"}, func(string) {}))

	// The cluster repeats its own take-over. The archive ends exactly where the WAL does.
	must(t, n.repo.TurnOn(ctx, n.reg, true))
	must(t, step())

	segment, err := os.ReadFile(n.repo.firstSegment(t))
	must(t, err)
	n.archiveFiles(t, map[string][]byte{"00000002000000000000002A": segment})
	for _, end := range []wal.Position{{}, {Timeline: 2, LSN: 0x2B << 24}} { // a former version has adopted the second
		n.update(t, func(s *backups.State) { s.Archive = backups.Archive{End: end} })
		_ = n.step(ctx)
		state, err := n.reg.Backups.Get(ctx)
		if must(t, err); !strings.Contains(state.Archive.Problem, "empty repository") || state.Archive.End != end {
			t.Errorf("the archive is ahead of the database, and its state goes from %v to %+v", end, state.Archive)
		}
	}

	for tl, isRefused := range map[wal.Timeline]bool{1: true, 2: true, 3: false} {
		leader.Timeline = tl
		must(t, lease.Update(ctx, leader))
		n.update(t, func(s *backups.State) { *s = backups.State{} })
		if err := n.repo.TurnOn(ctx, n.reg, true); !isRefused {
			must(t, err)
		} else if !strings.Contains(errorText(err), "empty repository") {
			t.Errorf("the take-over by a new cluster on timeline %d ends with %v", tl, err)
		}
	}
}

// An upgraded database has taken the repository over, and the operator reverts the machines.
// pgBackRest would find two segments of one name, and fetch neither.
func TestTakeOverBackFromAnotherDatabase(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.85"), t.Context()
	n.host.Record.Info.SystemID = n.repo.mustList(t).Database.SystemID
	n.publishLeader(t)
	must(t, n.step(ctx))
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.step(ctx))
	newRepository(t, n.host.Config.Backup.Repository, "127.71.5.86").saveFiles(t, time.Now())

	n.update(t, func(s *backups.State) { s.Since = time.Time{} })
	if err := n.repo.TurnOn(ctx, n.reg, true); !strings.Contains(errorText(err), "empty repository") {
		t.Errorf("the repository has this timeline, and the take-over ends with %v", err)
	}

	must(t, os.RemoveAll(filepath.Join(n.repo.Database.Path, "archive/understudy", filepath.Base(filepath.Dir(pgtest.BinDir))+"-1")))
	must(t, n.repo.TurnOn(ctx, n.reg, true)) // that WAL has expired
}

// The operator runs 'backup schedule --off', and later 'backup create'. No failover comes between.
func TestBackupsOffAndOnAgain(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.84"), t.Context()
	n.host.Record.Info.SystemID = n.repo.mustList(t).Database.SystemID
	n.publishLeader(t)
	must(t, n.step(ctx))
	n.fillSegment(t)
	n.update(t, func(s *backups.State) { s.Claim(backups.Database, "a", n.task.view, time.Now()) })
	must(t, n.step(ctx))
	backUpFilesAs := func(owner string) {
		must(t, n.repo.Files.Backup(ctx, backups.FileBackup{At: time.Now(), Cluster: owner}, n.host.Layout.Root, []string{"etc"}, func(string) {}))
	}
	turnOff := func(s *backups.State) { s.Since = time.Time{} }

	n.host.Record.Info.ID = "ours"
	backUpFilesAs("ours")
	n.update(t, turnOff)
	must(t, n.repo.TurnOn(ctx, n.reg, false))
	n.fillSegment(t)
	n.update(t, func(*backups.State) {})
	must(t, n.step(ctx))

	dir := n.host.Config.Backup.Repository
	n.update(t, turnOff)
	must(t, errors.Join(os.Rename(dir+"/database", dir+"/unmounted"), os.Rename(dir+"/files", dir+"/unmounted/files")))
	if err := n.repo.TurnOn(ctx, n.reg, false); !errors.Is(err, ErrEmpty) {
		t.Fatalf("the repository is not mounted, and the command ends with %v", err)
	}
	must(t, errors.Join(os.Rename(dir+"/unmounted/files", dir+"/files"), os.Rename(dir+"/unmounted", dir+"/database")))

	backUpFilesAs("another")
	n.update(t, turnOff)
	if err := n.repo.TurnOn(ctx, n.reg, true); !strings.Contains(errorText(err), "empty repository") {
		t.Errorf("another cluster has used the repository since, and the take-over ends with %v", err)
	}
}

// publishLeader makes Consul show this node as active.
func (n *activeNode) publishLeader(t *testing.T) *registry.Lease {
	t.Helper()
	view, err := n.reg.Store.View(t.Context())
	must(t, err)
	_, err = n.reg.Store.SetElected(t.Context(), view, cluster.Assignment{Node: "a", Epoch: 2})
	must(t, err)
	lease, err := n.reg.Lock.Acquire(t.Context(), n.task.view.Leader, time.Hour, nil)
	must(t, err)
	return lease
}

// The operator names another repository, and does not restart backup-runner.
func TestTasksFailAfterAChangeOfRepository(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.17"), t.Context()
	configure := func(repository string) {
		file, text := n.host.Layout.Config, fmt.Appendf(nil, "backup: {repository: %s, key_file: /key}", repository)
		must(t, errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, text, 0o644)))
	}
	for _, repository := range []string{n.host.Config.Backup.Repository, "not valid"} {
		configure(repository)
		_, _, err := n.open(ctx)
		must(t, err)
	}

	configure("/mnt/new")
	n.fillSegment(t)
	must(t, n.step(ctx))
	n.update(t, func(s *backups.State) { s.Archive.End = wal.Position{Timeline: 2, LSN: 1 << 40} })
	n.task.view.Info = &n.host.Record.Info
	for _, kind := range []backups.Task{backups.WAL, backups.Files, backups.Database, backups.Drill} {
		if _, err := n.do(ctx, kind, n.task); !strings.Contains(errorText(err), "restart understudy-backup-runner") {
			t.Fatalf("the %s ends with %v", kind.Noun(), err)
		}
	}
	if n.switchedAt == 0 {
		t.Error("the latest commits are not archived")
	}
}

// All hosts are lost, and the new understudy.yaml lacks the former keep_days.
func TestTakeOverWithALowerKeepDays(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.5.87"), t.Context()
	// pgBackRest dates a backup by the database's clock.
	n.execute(t, "alter function pg_catalog.clock_timestamp rename to real_time")
	for _, age := range []string{"300 days", "160 days 12 hours", "1 day"} {
		n.execute(t, "create or replace function pg_catalog.clock_timestamp() returns timestamptz return real_time() - interval '"+age+"'")
		must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {}))
	}
	must(t, n.repo.Files.Backup(ctx, backups.FileBackup{At: time.Now(), Cluster: "lost"}, n.host.Layout.Root, []string{"etc"}, func(string) {}))

	for _, n.repo.Database.KeepDays = range []int{14, 159} {
		if err := n.repo.TurnOn(ctx, n.reg, true); !strings.Contains(errorText(err), "at least 160") {
			t.Errorf("with keep_days %d, the take-over ends with %v", n.repo.Database.KeepDays, err)
		}
	}
	n.repo.Database.KeepDays = 160
	must(t, n.repo.TurnOn(ctx, n.reg, true))
}

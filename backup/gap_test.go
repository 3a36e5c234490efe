package backup

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// saveFilesNow takes a backup of files with the node's position, and returns its time.
func (n *activeNode) saveFilesNow(t *testing.T) time.Time {
	t.Helper()
	b := backups.FileBackup{Node: "a", Cluster: "c", Position: n.position(t.Context())}
	b.At = time.Now().Truncate(time.Second).Add(time.Second)
	time.Sleep(time.Until(b.At))
	must(t, n.repo.Files.Backup(t.Context(), b, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
	return b.At
}

// archiveAfterGap ends the current segment, and archives only the next one.
func (n *activeNode) archiveAfterGap(t *testing.T) {
	t.Helper()
	n.fillSegment(t)
	n.execute(t, "insert into t values ('after the gap')")
	var name string
	must(t, n.conn.QueryRow(t.Context(), "select pg_walfile_name(pg_switch_wal())").Scan(&name))
	must(t, n.repo.Database.Push(t.Context(), n.pg.Backups.WALFile(name)))
}

// No commit lies between a backup and a gap, so recovery runs out of WAL before it sees the time.
func TestRestoreOfAnIdleTimeBeforeAGap(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.81")
	n.backUpTable(t)
	n.execute(t, "insert into t values ('kept')")
	time.Sleep(time.Second)
	idle := n.saveFilesNow(t) // first, because PostgreSQL may write to the next segment by itself
	n.archiveAll(t)
	n.execute(t, "insert into t values ('in the gap')")
	lost := time.Now()
	inGap := n.saveFilesNow(t)
	n.archiveAfterGap(t)

	if rows, err := n.restoreRows(t, idle); rows != "kept" {
		t.Errorf("before the gap: got %q (%v), want the first row", rows, err)
	}
	advice := "--at " + idle.Format(time.RFC3339)
	if rows, err := n.restoreRows(t, lost); !strings.Contains(fmt.Sprint(err), "lacks WAL segment") || !strings.Contains(err.Error(), advice) {
		t.Errorf("in the gap: got %q (%v), want a refusal with %s", rows, err, advice)
	}
	for at, isRefused := range map[time.Time]bool{idle: false, inGap: true} {
		p, err := n.repo.Find(t.Context(), at, nil)
		must(t, err)
		if err := p.CheckGap(); (err != nil) != isRefused || p.Before.InGap != isRefused || isRefused && !strings.Contains(err.Error(), advice) {
			t.Errorf("the plan for %s: got %v, want a refusal: %t", at, err, isRefused)
		}
	}
}

// The repository has no backup of files.
func TestRestoreOfABaseBackupBeforeAGap(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.82"), t.Context()
	n.backUpTable(t)
	n.execute(t, "select pg_logical_emit_message(false, '', '')") // archiveAll needs WAL to switch
	n.archiveAll(t)
	n.archiveAfterGap(t)

	p, err := n.repo.Find(ctx, n.repo.mustList(t).Database.Backups[0].Ended, nil)
	must(t, err)
	scratch, _, err := p.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	must(t, err)
	scratch.Close()

	// A standby needs the end of the archive.
	err = n.repo.RestoreStandby(ctx, n.pg, filepath.Join(pgtest.Dir(t), "standby"), func(string) {})
	if text := errorText(err); !strings.Contains(text, "lacks WAL segment") || !strings.Contains(text, "on a manager first, or join without") {
		t.Errorf("a join: got %v, want a refusal that names the gap", err)
	}
}

// The archiver notices a gap only when a backup waits for it. That backup follows the gap.
func TestBackupCoversTheGapThatItFinds(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.83"), t.Context()
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	n.task.claim.Began = time.Now()
	n.update(t, func(s *backups.State) {
		s.Schedules = map[backups.Task]string{backups.Database: backups.Off}
		s.Archive.Gap = time.Now()
	})
	go n.serveWAL(ctx)
	_, err := n.backUpDatabase(ctx, n.repo, Contents{}, n.task)
	must(t, err)

	state, err := n.reg.Backups.Get(ctx)
	must(t, err)
	if problem := state.Report(true, time.Now()).Problem; !strings.Contains(problem, "gap") {
		t.Errorf("before the run has ended, the problem is %q", problem)
	}
	state.Change(backups.Database, func(run *backups.Run) { run.End(n.task.claim, "", "", time.Now()) })
	if problem := state.Report(true, time.Now()).Problem; strings.Contains(problem, "gap") {
		t.Errorf("after the backup, the problem is %q", problem)
	}
}

// The repository's server is reverted, or the operator has copied the repository too early. The
// archiver continues where Consul says, and would never miss those segments.
func TestBackupFollowsWhenTheRepositoryLosesWAL(t *testing.T) {
	t.Parallel()
	n, ctx, events := newActiveNode(t, "127.71.4.146"), t.Context(), 0
	n.journal = func(string, cluster.Epoch, string, any) { events++ }
	must(t, n.step(ctx))
	must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {}))
	n.fillSegment(t)
	n.update(t, func(s *backups.State) {
		s.Schedules = map[backups.Task]string{backups.Database: "@every 24h"}
		s.Change(backups.Database, func(run *backups.Run) { run.Succeeded = time.Now() })
	})
	must(t, n.step(ctx))
	contents := n.repo.mustList(t)
	isDue := func() bool {
		n.update(t, func(*backups.State) {})
		must(t, n.lookForGap(ctx, n.repo, contents, n.seen.Load()))
		n.update(t, func(*backups.State) {})
		return n.seen.Load().state.IsDue(backups.Database, nil, time.Now())
	}
	if isDue() {
		t.Fatal("a backup is due, although the archive is complete")
	}

	segments, err := filepath.Glob(n.repo.Database.Path + "/archive/understudy/*/*/*.zst")
	must(t, err)
	must(t, os.Remove(segments[len(segments)-1]))
	if first, second := isDue(), isDue(); !first || !second || events != 1 {
		t.Errorf("a backup is due: %t, then %t; got %d events for one gap", first, second, events)
	}
}

// A standby that was off during the only backup is promoted with --allow-data-loss. The archive has
// no gap, but no backup leads to the promoted database.
func TestBackupFollowsWhenAPromotionDiscardsAllOthers(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.148"), t.Context()
	n.journal = func(string, cluster.Epoch, string, any) {}
	archivePromotion := n.forkHere(t, 3, "")
	n.backUpTable(t)
	archivePromotion()
	n.archiveAll(t)
	history, err := os.ReadFile(filepath.Join(n.repo.host.Layout.Root, "00000003.history"))
	must(t, err)
	must(t, os.WriteFile(n.pg.Backups.WALFile("00000003.history"), history, 0o644))
	n.task.view.Leader.Timeline = 3
	n.update(t, func(s *backups.State) {
		s.Schedules = map[backups.Task]string{backups.Database: "@every 24h"}
		s.Change(backups.Database, func(run *backups.Run) { run.Succeeded = time.Now() })
	})
	if _, err := n.repo.findKept(ctx, time.Now(), nil); !errors.Is(err, backups.ErrNoBackup) {
		t.Fatalf("the promoted database can be restored: %v", err)
	}

	must(t, n.lookForGap(ctx, n.repo, n.repo.mustList(t), n.seen.Load()))
	n.update(t, func(*backups.State) {})
	if !n.seen.Load().state.IsDue(backups.Database, nil, time.Now()) {
		t.Error("no backup is due")
	}
}

// pgBackRest fetches a segment without comparing its checksum, and PostgreSQL takes a damaged
// record for the end of the WAL.
func TestRestoreRefusesADamagedLastSegment(t *testing.T) {
	t.Parallel()
	n := newActiveNode(t, "127.71.4.85")
	n.backUpTable(t)
	n.execute(t, "insert into t values ('before')")
	noise := make([]byte, 1<<20) // zstd stores it as it is, and notices no change
	rand.Read(noise)
	_, err := n.conn.Exec(t.Context(), "select pg_logical_emit_message(false, '', $1::bytea)", noise)
	must(t, err)
	n.execute(t, "insert into t values ('after')")
	at := time.Now()
	n.archiveAll(t)
	segments, err := filepath.Glob(n.repo.Database.Path + "/archive/understudy/*/*/*.zst")
	must(t, err)
	last := segments[len(segments)-1]
	data, err := os.ReadFile(last)
	must(t, err)
	data[len(data)/2] ^= 1
	must(t, os.WriteFile(last, data, 0o640))

	rows, err := n.restoreRows(t, at)
	_, advice, found := strings.Cut(fmt.Sprint(err), "--at ")
	if !found || !strings.Contains(err.Error(), "damaged") {
		t.Fatalf("got %q (%v), want a refusal that names an earlier time", rows, err)
	}
	at, err = time.Parse(time.RFC3339Nano, advice)
	must(t, err)
	if rows, err := n.restoreRows(t, at); rows != "before" {
		t.Errorf("at the advised time: got %q (%v), want the first row", rows, err)
	}
}

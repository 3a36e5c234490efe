package backup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// archiveAll pushes the WAL so far.
func (n *activeNode) archiveAll(t *testing.T) {
	t.Helper()
	var last string
	must(t, n.conn.QueryRow(t.Context(), "select pg_walfile_name(pg_switch_wal())").Scan(&last))
	files, err := filepath.Glob(filepath.Join(n.repo.Database.Local.DataDir, "pg_wal", "00000002*"))
	must(t, err)
	for _, file := range files {
		if filepath.Base(file) <= last {
			must(t, n.repo.Database.Push(t.Context(), file))
		}
	}
}

// createTable commits in a database.
func (n *activeNode) createTable(ctx context.Context, database string) error {
	conf := n.conn.Config()
	conf.Database = database
	conn, err := pgx.ConnectConfig(ctx, conf)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "create table last_commit ()")
	return err
}

// DROP DATABASE deletes the files before it commits, and recovery to a time stops only at a commit.
func TestRestoreUndoesDropDatabase(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.21"), t.Context()
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	// Each database is named after the time of its last commit, relative to the base backup.
	for _, database := range []string{"before", "after", "during"} {
		n.execute(t, "create database "+database)
		commit := sync.OnceValue(func() error { return n.createTable(ctx, database) })
		var leftOver []string
		switch database {
		case "before":
			must(t, commit())
		case "during": // an interrupted drop must not prevent a restore
			leftOver = []string{"template1"}
			n.execute(t, "update pg_database set datconnlimit = -2 where datname = 'template1'")
		}
		must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {
			if database == "during" {
				_ = commit() // the next call returns the error
			}
		}))
		must(t, commit())
		at := time.Now().Add(time.Second) // pgBackRest rounds the end of a backup
		time.Sleep(time.Until(at))
		n.execute(t, "drop database "+database+" with (force)")
		n.archiveAll(t)

		point, err := n.repo.Find(ctx, at, nil)
		must(t, err)
		scratch, got, err := point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
		must(t, err)
		t.Cleanup(scratch.Close)
		must(t, scratch.DumpTable(ctx, database, "last_commit", io.Discard))
		if history, err := scratch.Data.History(ctx, 1000); err != nil || len(history) != 2 || !slices.Equal(got.HalfDropped, leftOver) {
			t.Errorf("%s: got %+v with the history %v (%v), want timeline 1000 and only %q dropped", database, got, history, err, leftOver)
		}
	}
}

// forkHere returns a function that archives a new timeline. That timeline leaves timeline 2 at the
// position that the node has now.
func (n *activeNode) forkHere(t *testing.T, tl wal.Timeline, comment string) (archive func()) {
	t.Helper()
	own, err := os.ReadFile(n.pg.Backups.WALFile("00000002.history"))
	must(t, err)
	segment, err := os.ReadFile(n.repo.firstSegment(t))
	must(t, err)
	lsn := n.pg.Monitor.Observe(t.Context()).Position.LSN
	files := map[string][]byte{
		"00000002.history": own,
		tl.HistoryFile():   fmt.Appendf(nil, "%s2\t%s\tended\n%s\n", own, lsn, comment),
		backups.Branch{Timeline: tl}.SegmentAt(lsn, 16<<20).Name(): segment,
	}
	return func() { n.archiveFiles(t, files) }
}

// archiveFiles pushes files with the given names and content.
func (n *activeNode) archiveFiles(t *testing.T, files map[string][]byte) {
	t.Helper()
	for name, data := range files {
		file := filepath.Join(n.repo.host.Layout.Root, name)
		must(t, os.WriteFile(file, data, 0o644))
		must(t, n.repo.Database.Push(t.Context(), file))
	}
}

// An undo needs a backup that is not in the history of the newest timeline. By default, pgBackRest
// 2.55 refuses to restore that.
func TestRestoreFromAnAbandonedTimeline(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.22"), t.Context()
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	archiveRestore := n.forkHere(t, 1000, backups.RestoredComment(time.Now().Add(time.Hour)))
	must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {}))
	must(t, n.createTable(ctx, "postgres"))
	n.archiveAll(t)
	archiveRestore()

	point, err := n.repo.Find(ctx, time.Now().Add(time.Second), nil)
	must(t, err)
	scratch, _, err := point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 2000, func(string) {})
	must(t, err)
	defer scratch.Close()
	must(t, scratch.DumpTable(ctx, "postgres", "last_commit", io.Discard))
	for _, name := range []string{"postgresql.auto.conf", "recovery.signal"} {
		if text, err := os.ReadFile(filepath.Join(scratch.DataDir, name)); err == nil {
			t.Errorf("the restored database has %s: %q", name, text)
		}
	}
}

// The refusal names the restore's own backup of files, although that restore has abandoned it.
func TestTimeInsideARestoreIsRefused(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.41"), t.Context()
	n.repo.saveDatabase(t)
	restored := time.Now().Add(5 * time.Second).Truncate(time.Second)
	former, next := restored.Add(-time.Second), restored.Add(2*time.Second)
	n.forkHere(t, 1000, backups.RestoredComment(restored))()
	abandoned := backups.FileBackup{At: former, Node: "a", Cluster: "c", Position: wal.Position{Timeline: 2, LSN: 1 << 40}}
	must(t, n.repo.Files.Backup(ctx, abandoned, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
	n.repo.saveFiles(t, next)

	inside, err := n.repo.Find(ctx, restored.Add(time.Second), nil)
	must(t, err)
	refusal := fmt.Sprint(inside.CheckOutsideRestore())
	for _, at := range []time.Time{former, next} {
		point, err := n.repo.Find(ctx, at, nil)
		must(t, cmp.Or(err, point.CheckOutsideRestore()))
		if !strings.Contains(refusal, "--at "+at.Format(time.RFC3339)) {
			t.Errorf("got %s, want a refusal that names %s", refusal, at)
		}
	}
}

// A restore backs up the files after the application's last commit. Its undo goes to that time, and
// refuses if recovery runs out of WAL.
func TestUndoReachesTheLastBackupOfFiles(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.29"), t.Context()
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	must(t, n.repo.Database.Push(ctx, n.pg.Backups.WALFile("00000002.history")))
	must(t, n.repo.Database.Backup(ctx, true, "a", nil, func(string) {}))
	must(t, n.createTable(ctx, "postgres"))
	at := time.Now().Add(time.Second) // pgBackRest rounds the end of a backup
	time.Sleep(time.Until(at))

	n.update(t, func(s *backups.State) { s.Archive.End = wal.Position{Timeline: 2, LSN: 1 << 40} })
	n.task.view.Info = &cluster.Info{Restore: &cluster.Restore{Step: cluster.RestoreStopping}}
	n.task.claim = backups.Run{Requests: 1}
	must(t, n.switchWAL(ctx, n.task))
	n.execute(t, "select pg_logical_emit_message(false, '', '')") // archiveAll needs WAL to switch
	n.archiveAll(t)

	point, err := n.repo.Find(ctx, at, nil)
	must(t, err)
	scratch, got, err := point.RestoreDatabase(ctx, n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	must(t, err)
	defer scratch.Close()
	must(t, scratch.DumpTable(ctx, "postgres", "last_commit", io.Discard))
	if got.OutOfWAL {
		t.Error("the archive has no commit after that time")
	}
}

// restoreRows restores a time, and returns the rows of the table t.
func (n *activeNode) restoreRows(t *testing.T, at time.Time) (string, error) {
	t.Helper()
	point, err := n.repo.Find(t.Context(), at, nil)
	must(t, err)
	scratch, _, err := point.RestoreDatabase(t.Context(), n.pg, filepath.Join(pgtest.Dir(t), "restored"), 1000, func(string) {})
	if err != nil {
		return "", err
	}
	defer scratch.Close()
	var dump strings.Builder
	must(t, scratch.DumpTable(t.Context(), "postgres", "t", &dump))
	_, rows, _ := strings.Cut(dump.String(), "FROM stdin;")
	rows, _, _ = strings.Cut(rows, `\.`)
	return strings.Join(strings.Fields(rows), " "), nil
}

// backUpTable creates the table t, and takes a base backup. It returns a whole second after that,
// once it has passed.
func (n *activeNode) backUpTable(t *testing.T) time.Time {
	t.Helper()
	n.execute(t, "select pg_create_physical_replication_slot('keep', true)")
	n.execute(t, "create table t (x text)")
	must(t, n.repo.Database.Backup(t.Context(), true, "a", nil, func(string) {}))
	at := time.Now().Add(time.Second).Truncate(time.Second) // pgBackRest rounds the end of a backup
	time.Sleep(time.Until(at))
	return at
}

// A minority has won a heal, but the first segments of its timeline never reached the archive.
// PostgreSQL then reads the majority's segments with the same numbers.
func TestRestoreRefusesAGapAtAFork(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.51"), t.Context()
	n.backUpTable(t)
	n.execute(t, "insert into t values ('first')")
	beforeFork := time.Now()
	n.execute(t, "insert into t values ('shared')")
	fork := n.pg.Monitor.Observe(ctx).Position.LSN
	n.execute(t, "insert into t values ('discarded')")
	inGap := time.Now()
	n.execute(t, "insert into t values ('later')")
	n.archiveAll(t)
	history, err := os.ReadFile(n.pg.Backups.WALFile("00000002.history"))
	must(t, err)
	segment, err := os.ReadFile(n.repo.firstSegment(t))
	must(t, err)
	n.archiveFiles(t, map[string][]byte{
		"00000020.history": fmt.Appendf(history, "2\t%s\tended\n", fork),
		backups.Branch{Timeline: 32}.SegmentAt(fork+20*16<<20, 16<<20).Name(): segment,
	})

	if rows, err := n.restoreRows(t, inGap); err == nil || !strings.Contains(err.Error(), "lacks WAL segment 00000020") {
		t.Errorf("in the gap: got %q (%v), want a refusal", rows, err)
	}
	if rows, err := n.restoreRows(t, beforeFork); rows != "first" {
		t.Errorf("before the fork: got %q (%v), want the first row", rows, err)
	}
}

// Archiving has failed, and the backups of files have continued.
func TestFindKnowsWhereTheArchiveEnds(t *testing.T) {
	t.Parallel()
	n, ctx := newActiveNode(t, "127.71.4.72"), t.Context()
	at := n.backUpTable(t)
	latestAfterBackup := func(at time.Time, position wal.Position) Point {
		b := backups.FileBackup{At: at, Node: "a", Cluster: "c", Position: position}
		must(t, n.repo.Files.Backup(ctx, b, n.repo.host.Layout.Root, []string{"etc"}, func(string) {}))
		p, err := n.repo.Find(ctx, time.Time{}, nil)
		must(t, err)
		return p
	}
	n.execute(t, "insert into t values ('archived')")
	archived := n.pg.Monitor.Observe(ctx).Position
	n.archiveAll(t)
	if p := latestAfterBackup(at, archived); p.Before.Unarchived || !p.Consistent.At.Equal(at) || p.Database.SegmentSize != 16<<20 {
		t.Errorf("with all WAL: got %+v, the consistent point %s and segments of %d bytes", p.Before, p.Consistent.At, p.Database.SegmentSize)
	}

	n.execute(t, "insert into t values ('missing')")
	later := at.Add(time.Second)
	if p := latestAfterBackup(later, n.pg.Monitor.Observe(ctx).Position); !p.At.Equal(later) || !p.Before.Unarchived || !p.Consistent.At.Equal(at) {
		t.Errorf("without the last commit: got %+v and the consistent point %s, want %s", p.Before, p.Consistent.At, at)
	}

	// A base backup has ended too, but its WAL is missing.
	n.update(t, func(s *backups.State) { s.Claim(backups.Database, "a", n.task.view, time.Now()) })
	must(t, n.repo.Database.Backup(ctx, false, "a", nil, func(string) {}))
	unusable := n.repo.mustList(t).Database.Backups[1]
	time.Sleep(time.Until(unusable.Ended))
	if rows, err := n.restoreRows(t, time.Now()); rows != "archived" {
		t.Errorf("after a base backup without WAL: got %q (%v), want the archived row", rows, err)
	}
	verify := func(lastHeartbeat time.Time) error {
		n.update(t, func(s *backups.State) { s.Change(backups.Database, func(r *backups.Run) { r.Seen = lastHeartbeat }) })
		_, err := n.repo.verifyArchive(ctx, n.reg)
		return err
	}
	n.publishLeader(t)
	must(t, verify(time.Now())) // the run still waits for the archive
	if err := verify(time.Time{}); !strings.Contains(errorText(err), "lacks the WAL of backup "+unusable.ID) {
		t.Errorf("after the run, verify ends with %v", err)
	}
}

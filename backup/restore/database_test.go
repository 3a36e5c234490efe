package restore

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// backedUp is a member whose database has a base backup.
type backedUp struct {
	*Host
	db   *pgtest.Instance
	repo *backup.Repository
	conn *pgx.Conn
}

// newBackedUp returns once the backup can restore the present time.
func newBackedUp(t *testing.T, address string) backedUp {
	ctx, h, db := t.Context(), newStandby(t, address), pgtest.New(t, address)
	db.Start(t)
	conf := &h.Config.Postgres
	conf.DataDir, conf.ConfigFile, conf.Port = db.DataDir, db.ConfigFile, db.Port
	h.Config.Backup = &config.Backup{Repository: pgtest.Dir(t), KeyFile: filepath.Join(db.Root, "key"), KeepDays: 14}
	must(t, os.WriteFile(h.Config.Backup.KeyFile, []byte("correct horse battery staple"), 0o600))
	db.Own(t, h.Config.Backup.Repository)
	repo, err := backup.Open(h.Host)
	must(t, err)
	repo.Database.Local.SocketDir, repo.Database.Local.Role = db.SocketDir, "postgres"
	must(t, errors.Join(repo.Database.Init(ctx), repo.Files.Init(ctx), repo.Database.Backup(ctx, true, "a", nil, func(string) {})))
	info, err := repo.Database.Info(ctx)
	must(t, err)
	time.Sleep(time.Until(info.Backups[0].Ended))
	conn, err := pgx.Connect(ctx, db.DSN())
	must(t, err)
	t.Cleanup(func() { conn.Close(ctx) })
	return backedUp{h, db, repo, conn}
}

func (h backedUp) execute(t *testing.T, sql string) {
	t.Helper()
	_, err := h.conn.Exec(t.Context(), sql)
	must(t, err)
}

// archive does the work of the task WAL.
func (h backedUp) archive(t *testing.T) {
	t.Helper()
	ctx, began, last := t.Context(), time.Now(), ""
	must(t, h.conn.QueryRow(ctx, "select pg_walfile_name(pg_switch_wal())").Scan(&last))
	segments, _ := filepath.Glob(filepath.Join(h.db.DataDir, "pg_wal", strings.Repeat("[0-9A-F]", 24)))
	for _, file := range segments {
		if filepath.Base(file) <= last {
			must(t, h.repo.Database.Push(ctx, file))
		}
	}
	segment, err := backups.ParseSegment(last, 16<<20)
	must(t, err)
	_, err = h.Registry.Backups.Update(ctx, func(s *backups.State) {
		s.Archive.End = segment.End()
		s.Change(backups.WAL, func(run *backups.Run) { run.Succeeded = began })
	})
	must(t, err)
}

// prepare restores the database of a time beside the present one.
func (h backedUp) prepare(t *testing.T, at time.Time) error {
	t.Helper()
	from, err := h.find(t.Context(), at, stage(t.TempDir()), nil)
	must(t, err)
	pg, err := h.postgres()
	must(t, err)
	defer pg.Close()
	return from.database(t.Context(), pg, h.preparedDir(), 1000)
}

// count counts the rows of a relation in the prepared database.
func (h backedUp) count(t *testing.T, relation string, want int) {
	t.Helper()
	user, err := command.As(h.db.SystemUser)
	must(t, err)
	out, err := user.Run(t.Context(), command.Op{
		Argv: []string{filepath.Join(pgtest.BinDir, "postgres"), "--single", "-D", h.preparedDir(), "-c", "config_file=/dev/null", "postgres"},
		In:   strings.NewReader("select count(*) from " + relation + "\n")})
	if err != nil || !strings.Contains(out, fmt.Sprintf(`count = "%d"`, want)) {
		t.Errorf("got %s (%v), want %d rows in %s", out, err, want, relation)
	}
}

// The restored time lies between a teardown and the next start of a cluster.
func TestRestoreInClusterCreatesTheRoles(t *testing.T) {
	t.Parallel()
	h, at := newBackedUp(t, "127.71.14.21"), time.Now()
	h.execute(t, "create role understudy login superuser")
	h.archive(t)
	must(t, h.prepare(t, at))
	h.count(t, "pg_roles where rolname like 'understudy%' and rolcanlogin", 2)
}

// The publisher's slot does not go back, so it skips the changes that the restore has undone. A
// host without a cluster may be a test copy, which would take changes away from production.
func TestRestoreOfASubscription(t *testing.T) {
	t.Parallel()
	h := newBackedUp(t, "127.71.14.29")
	h.execute(t, "create role understudy login superuser")
	h.execute(t, "create subscription erp connection 'host=/nowhere' publication orders with (connect = false)")
	h.execute(t, "alter subscription erp enable")
	at := time.Now()
	h.execute(t, "create table later as select 1")
	h.archive(t)
	must(t, h.prepare(t, at))
	if got := h.Show.(*notes).text; !strings.Contains(got, "subscription erp in postgres") {
		t.Errorf("got %q, want a warning", got)
	}
	h.count(t, "pg_subscription where subenabled", 1)

	h.Registry = nil
	must(t, h.prepare(t, at))
	h.count(t, "pg_subscription where not subenabled", 1)
}

// onNote is a Display that calls a function for each note.
type onNote struct {
	notes
	call func()
}

func (d *onNote) Note(string) { d.call() }

// Archiving is behind, and catches up just after recovery has run out of WAL.
func TestArchiveCatchesUpAfterRecovery(t *testing.T) {
	t.Parallel()
	h := newBackedUp(t, "127.71.14.22")
	h.execute(t, "create table orders as select 1")
	h.archive(t)
	h.execute(t, "insert into orders values (2)")
	at := time.Now()
	h.Show = &onNote{call: sync.OnceFunc(func() { h.archive(t) })}
	if err := h.prepare(t, at); err == nil || !strings.Contains(err.Error(), "the archive has only the commits up to") {
		t.Errorf("got %v, want a refusal", err)
		h.count(t, "orders", 2)
	}
	must(t, h.prepare(t, at))
	h.count(t, "orders", 2)
}

// The repository's server was reverted, or this host has mounted an old copy. Consul still says
// that every commit is archived.
func TestRepositoryLacksTheEndOfTheArchive(t *testing.T) {
	t.Parallel()
	h := newBackedUp(t, "127.71.14.231")
	h.execute(t, "create table orders as select 1")
	h.archive(t)
	h.execute(t, "insert into orders values (2)")
	at := time.Now()
	h.archive(t)
	segments, err := filepath.Glob(filepath.Join(h.repo.Database.Path, "archive/*/*/*/*.zst"))
	must(t, err)
	must(t, os.Remove(segments[len(segments)-1]))
	if err := h.prepare(t, at); err == nil || !strings.Contains(err.Error(), "check its mount") {
		t.Errorf("got %v, want a refusal", err)
		h.count(t, "orders", 2)
	}
}

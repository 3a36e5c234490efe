package backup

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestMain(m *testing.M) {
	if socket := os.Getenv(TunnelVariable); socket != "" {
		_ = Tunnel(socket, os.Args[len(os.Args)-1]) // pgBackRest reports an early end
		return
	}
	os.Exit(pgtest.Main(m))
}

const day = 24 * time.Hour

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newRepository starts a new database, and lets it take over the repository in dir.
func newRepository(t *testing.T, dir, address string) *Repository {
	t.Helper()
	db := pgtest.New(t, address, pgtest.Fresh)
	db.Start(t)
	return repositoryOf(t, db, dir)
}

// repositoryOf lets a database take over the repository in dir.
func repositoryOf(t *testing.T, db *pgtest.Instance, dir string) *Repository {
	t.Helper()
	h := &node.Host{Layout: config.Paths(db.Root)}
	h.Record.Node.Name, h.Record.Node.Address, h.Record.Info.ID = "a", db.Address, db.Address
	pg := &h.Config.Postgres
	pg.BinDir, pg.DataDir, pg.ConfigFile, pg.Port, pg.User = pgtest.BinDir, db.DataDir, db.ConfigFile, db.Port, db.SystemUser
	h.Config.Backup = &config.Backup{Repository: dir, KeyFile: filepath.Join(db.Root, "key"), KeepDays: 14}
	must(t, os.WriteFile(h.Config.Backup.KeyFile, []byte("correct horse battery staple"), 0o600))
	r, err := Open(h)
	must(t, err)
	r.Database.Local.SocketDir, r.Database.Local.Role = db.SocketDir, "postgres"
	must(t, r.create(t.Context()))
	return r
}

func (r *Repository) mustList(t *testing.T) Contents {
	t.Helper()
	c, err := r.List(t.Context())
	must(t, err)
	return c
}

// saveFiles takes a backup of files that is dated at.
func (r *Repository) saveFiles(t *testing.T, at time.Time) {
	t.Helper()
	b := backups.FileBackup{At: at, Node: "a", Cluster: r.host.Record.Info.ID}
	must(t, r.Files.Backup(t.Context(), b, r.host.Layout.Root, []string{"etc"}, func(string) {}))
}

// saveDatabase takes a full backup, and archives its WAL.
func (r *Repository) saveDatabase(t *testing.T) {
	t.Helper()
	must(t, r.Database.Backup(t.Context(), true, "a", nil, func(string) {}))
	must(t, r.archiveNewestBackup(t.Context()))
}

// archiveNewestBackup pushes the WAL that the newest base backup needs.
func (r *Repository) archiveNewestBackup(ctx context.Context) error {
	info, err := r.Database.Info(ctx)
	if err != nil || len(info.Backups) == 0 {
		return err
	}
	base := info.Backups[len(info.Backups)-1]
	branch, dir := backups.Branch{Timeline: base.Stop.Timeline}, filepath.Join(r.Database.Local.DataDir, "pg_wal")
	for s := branch.SegmentAt(base.Start, defaultSegmentSize); s.Start < base.Stop.LSN; s.Start += s.Size {
		err = errors.Join(err, r.Database.Push(ctx, filepath.Join(dir, s.Name())))
	}
	return err
}

// firstSegment returns the oldest segment in pg_wal.
func (r *Repository) firstSegment(t *testing.T) string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(r.Database.Local.DataDir, "pg_wal", strings.Repeat("[0-9A-F]", 24)))
	must(t, err)
	return files[0]
}

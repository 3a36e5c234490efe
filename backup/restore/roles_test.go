package restore

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The restored time lies between a teardown and the next start of a cluster.
func TestRestoreInClusterCreatesTheRoles(t *testing.T) {
	t.Parallel()
	ctx, h, db := t.Context(), newStandby(t, "127.71.14.21"), pgtest.New(t, "127.71.14.21")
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
	at := info.Backups[0].Ended
	time.Sleep(time.Until(at))

	conn, err := pgx.Connect(ctx, db.DSN())
	must(t, err)
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "create role understudy login superuser")
	must(t, err)
	var last string
	must(t, conn.QueryRow(ctx, "select pg_walfile_name(pg_switch_wal())").Scan(&last))
	segments, _ := filepath.Glob(filepath.Join(db.DataDir, "pg_wal", strings.Repeat("[0-9A-F]", 24)))
	for _, file := range segments {
		if filepath.Base(file) <= last {
			must(t, repo.Database.Push(ctx, file))
		}
	}

	from, err := h.find(ctx, at, stage(t.TempDir()), nil)
	must(t, err)
	pg, err := h.postgres()
	must(t, err)
	defer pg.Close()
	must(t, from.database(ctx, pg, h.preparedDir(), 1000))

	user, err := command.As(db.SystemUser)
	must(t, err)
	out, err := user.Run(ctx, command.Op{
		Argv: []string{filepath.Join(pgtest.BinDir, "postgres"), "--single", "-D", h.preparedDir(), "-c", "config_file=/dev/null", "postgres"},
		In:   strings.NewReader("select count(*) from pg_roles where rolname like 'understudy%' and rolcanlogin\n")})
	if err != nil || !strings.Contains(out, `count = "2"`) {
		t.Errorf("got %s (%v), want two roles", out, err)
	}
}

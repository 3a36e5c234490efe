package backup

import (
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// pgBackRest refuses a label that is not later than all others, even those of deleted backups.
func TestBackupsResumeAfterAMisdatedOneIsDeleted(t *testing.T) {
	t.Parallel()
	r, ctx := newRepository(t, pgtest.Dir(t), "127.71.6.61"), t.Context()
	db := r.Database
	backUp := func(full bool) error { return db.Backup(ctx, full, "a", nil, func(string) {}) }
	r.saveDatabase(t)

	// This time zone dates the label a day ahead, as a wrong clock would.
	_, err := db.User.Run(ctx, command.Op{Env: append(db.Env(), "TZ=AHEAD-24"), Argv: []string{
		pgbackrest.Program, "--no-config", "backup", "--type=full", "--start-fast", "--no-archive-check", "--pg1-path=" + db.Local.DataDir,
		"--pg1-socket-path=" + db.Local.SocketDir, fmt.Sprint("--pg1-port=", db.Local.Port), "--pg1-user=" + db.Local.Role}})
	must(t, err)
	must(t, backUp(false))
	before := r.mustList(t).Database.Backups
	older, misdated := before[0].ID, before[1].ID

	if err, advice := backUp(true), "'understudy backup delete --yes "+misdated+"'"; !strings.Contains(fmt.Sprint(err), advice) {
		t.Errorf("got %v, want a refusal with %s", err, advice)
	}
	must(t, db.Delete(ctx, misdated))
	must(t, backUp(false))
	if after := r.mustList(t).Database.Backups; len(after) != 2 || after[0].ID != older {
		t.Errorf("got %v, want %s and a new backup", after, older)
	}
}

package cli

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestPlanSaysThatTheArchiveLacksCommits(t *testing.T) {
	at := time.Now().Add(-time.Hour).Truncate(time.Second)
	reached := backups.FileBackup{ID: "1", At: at.Add(-15 * time.Minute)}
	beyond := backups.FileBackup{ID: "2", At: at, Unarchived: true}
	archived := at.Add(-10 * time.Minute)
	alternative := "--at " + reached.At.Format(time.RFC3339)
	for name, c := range map[string]struct {
		at                        time.Time
		before, after, consistent backups.FileBackup
		want, not                 []string
	}{
		"latest": {at, beyond, beyond, reached,
			[]string{"NOT a consistent point", "every commit since " + formatTime(archived), alternative}, []string{"is a consistent point", "of the last"}},
		"later": {at.Add(time.Minute), beyond, backups.FileBackup{}, reached,
			[]string{"NOT a consistent point", alternative}, []string{"Nearest", "of the last"}},
		"between": {at.Add(-time.Minute), reached, beyond, reached,
			[]string{"Nearest consistent point: " + formatTime(reached.At) + "\n"}, []string{"NOT"}},
		"now": {time.Now(), reached, backups.FileBackup{}, reached,
			[]string{"any commit since " + formatTime(archived)}, []string{"of the last"}},
		"no alternative": {at, beyond, beyond, backups.FileBackup{}, []string{"NOT a consistent point"}, []string{"--at"}},
	} {
		p := restore.Plan{LastArchived: archived}
		p.At, p.Before, p.After, p.Consistent = c.at, c.before, c.after, c.consistent
		p.Database.Backups = []backups.BaseBackup{{}}
		var out strings.Builder
		printPlan(&out, p, false)
		for _, text := range c.want {
			if !strings.Contains(out.String(), text) {
				t.Errorf("%s: the plan lacks %q:\n%s", name, text, &out)
			}
		}
		for _, text := range c.not {
			if strings.Contains(out.String(), text) {
				t.Errorf("%s: the plan has %q:\n%s", name, text, &out)
			}
		}
	}
}

// With rare backups of files, "latest" leaves out commits that the archive has.
func TestPlanOnANewHostOffersTheLaterCommits(t *testing.T) {
	newest := backups.FileBackup{ID: "1", At: time.Now().Add(-72 * time.Hour)}
	for after, want := range map[time.Duration]bool{71 * time.Hour: true, -time.Second: false} {
		p := restore.Plan{LastArchived: newest.At.Add(after)}
		p.At, p.Before, p.After, p.Files = newest.At, newest, newest, []backups.FileBackup{newest}
		p.Database.Backups = []backups.BaseBackup{{}}
		var out strings.Builder
		if printPlan(&out, p, false); strings.Contains(out.String(), "--at now") != want {
			t.Errorf("WAL was last archived %s after the backup of files:\n%s", after, &out)
		}
	}
}

func TestPlanPromisesNoArchivingOfADiscardedTimeline(t *testing.T) {
	var p restore.Plan
	p.Before, p.Discarded = backups.FileBackup{ID: "1", Unarchived: true}, []backups.Discarded{{Timeline: 2, Followed: true}}
	var out strings.Builder
	if printPlan(&out, p, true); !strings.Contains(out.String(), "commits in between are missing") {
		t.Errorf("the plan does not say that commits are missing:\n%s", &out)
	}
}

func TestPlanWarnsOfDamagedPages(t *testing.T) {
	var p restore.Plan
	p.Base.DamagedPages = true
	var out strings.Builder
	if printPlan(&out, p, true); !strings.Contains(out.String(), "DAMAGED pages") {
		t.Errorf("the plan does not warn:\n%s", &out)
	}
}

// Another node has canceled a restore that had stopped the application, and this host was torn down
// much later. To finish that restore would undo all that was written since.
func TestRestoreOfAFormerClusterDoesNotContinue(t *testing.T) {
	root := pgtest.Dir(t)
	layout := config.Paths(root)
	conf := "postgres: {bin_dir: /usr/bin, data_dir: /db, config_file: /db.conf, unit: db.service, user: " + pgtest.User(t) + "}"
	p := restore.Progress{What: "latest", At: time.Now(), Cluster: "former", Done: []string{"stop the application"}}
	file := filepath.Join(layout.Restore(), "progress.json")
	if err := errors.Join(os.MkdirAll(layout.Restore(), 0o700), statefile.Write(file, p),
		os.MkdirAll(filepath.Dir(layout.Config), 0o700), os.WriteFile(layout.Config, []byte(conf), 0o600)); err != nil {
		t.Fatal(err)
	}
	run := func(line string) error {
		app := App()
		app.Writer, app.ErrWriter = io.Discard, io.Discard
		return app.RunContext(t.Context(), append([]string{"understudy", "--root", root}, strings.Fields(line)...))
	}
	for _, c := range []struct{ line, want string }{
		{"cluster start", "has left the cluster"},
		{"restore --yes", "has left the cluster"},
		{"restore --at latest --yes", "has no section backup"}, // it begins again
	} {
		if err := run(c.line); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", c.line, err, c.want)
		}
	}
	if err := run("restore --cancel"); err != nil {
		t.Errorf("the restore cannot be canceled: %v", err)
	}
}

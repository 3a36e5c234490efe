package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cluster/backups"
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

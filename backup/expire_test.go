package backup

import (
	"fmt"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// If keep_days goes from a year to two weeks, the IDs of all expired backups do not fit into one
// command line.
func TestManyBackupsOfFilesExpire(t *testing.T) {
	t.Parallel()
	r, began := newRepository(t, pgtest.Dir(t), "127.71.5.201"), time.Now().Add(-500*day)
	r.saveFiles(t, began)
	contents := r.mustList(t)
	contents.Database.Backups = []backups.BaseBackup{{Ended: time.Now()}}
	for i := range 365 * 24 * 4 { // restic ignores an ID that it does not know
		at := began.Add(time.Duration(i+1) * 15 * time.Minute)
		contents.Files = append(contents.Files, backups.FileBackup{ID: fmt.Sprintf("%064x", i), At: at})
	}
	must(t, r.expireFiles(t.Context(), contents, func(string) {}))
	if left := r.mustList(t).Files; len(left) != 0 {
		t.Errorf("the oldest backup is left: %+v", left)
	}
}

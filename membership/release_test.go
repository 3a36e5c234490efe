package membership

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// The file PG_VERSION alone stands for a damaged data directory.
func TestTeardownOfDatabaseThatDoesNotStart(t *testing.T) {
	for _, c := range []struct {
		file            string
		removed, forced bool // forced: it ends with force
	}{
		{"data.rewinding", true, true}, {"data/backup_label", true, true}, {"data/PG_VERSION", true, true},
		{"data.rewinding", false, true}, {"data/backup_label", false, true},
		{"data/PG_VERSION", false, false}, // it may be the cluster's only database
	} {
		h, asked := managerHost(t, c.removed)
		touch(t, filepath.Join(h.Config.Postgres.DataDir, "PG_VERSION"), filepath.Join(h.Layout.Root, c.file))
		if c.removed {
			if _, err := Teardown(t.Context(), h, false, noProgress); err == nil || !strings.Contains(err.Error(), "--force") {
				t.Errorf("%+v: got %v, want the advice to add --force", c, err)
			}
		}
		left, err := Teardown(t.Context(), h, true, noProgress)
		if (err == nil) != c.forced || wasManager(h) == c.forced || strings.Contains(fmt.Sprint(left), "does not start") != c.forced {
			t.Errorf("%+v: with force: got %v, %v", c, left, err)
		}
		if slices.Contains(asked(), "start db.service") || slices.Contains(asked(), "enable db.service") {
			t.Errorf("%+v: the database may start: %q", c, asked())
		}
	}
}

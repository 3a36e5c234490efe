package restore

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// The clock of a new host is three hours behind, so "latest" is not the newest backup.
func TestRestoreWarnsOfBackupsInTheFuture(t *testing.T) {
	t.Parallel()
	ctx, h := t.Context(), newBackedUp(t, "127.71.14.72")
	h.archive(t)
	h.Registry = nil
	must(t, os.WriteFile(h.Layout.Root+"/file", nil, 0o644))
	newest := time.Now().Add(3 * time.Hour)
	for _, at := range []time.Time{time.Now(), newest} {
		b := backups.FileBackup{Cluster: "c", Node: "a", At: at}
		must(t, h.repo.Files.Backup(ctx, b, h.Layout.Root, []string{"file"}, func(string) {}))
	}
	said := h.Show.(*notes)
	check := func(what string, err error) {
		t.Helper()
		if must(t, err); !strings.Contains(said.text, "clock") || !strings.Contains(said.text, newest.Format(time.DateTime)) {
			t.Errorf("%s says %q, want a warning with the time of the newest backup", what, said.text)
		}
		said.text = ""
	}
	_, err := h.Plan(ctx, time.Time{})
	check("the plan", err)
	_, err = h.Extract(ctx, Extract{Dir: filepath.Join(pgtest.Dir(t), "to"), Path: "/file"})
	check("--to", err)
}

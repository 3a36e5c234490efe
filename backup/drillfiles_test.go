package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// On a disk that was copied, every file has a ctime from after the backup.
func TestADrillCountsEqualFilesWhateverTheirTimes(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.2.2")
	dir := filepath.Join(r.host.Layout.Root, "uploads")
	must(t, os.MkdirAll(filepath.Dir(r.host.Layout.Config), 0o755))
	must(t, os.WriteFile(r.host.Layout.Config, []byte("files: [{path: /uploads}]\n"), 0o644))
	must(t, os.Mkdir(dir, 0o755))
	for _, name := range []string{"same", "changed"} {
		must(t, os.WriteFile(filepath.Join(dir, name), []byte("old"), 0o644))
	}
	b := backups.FileBackup{At: time.Now().Add(-time.Hour), Node: "a", Cluster: r.host.Record.Info.ID}
	must(t, r.Files.Backup(t.Context(), b, r.host.Layout.Root, []string{"uploads"}, func(string) {}))
	must(t, os.WriteFile(filepath.Join(dir, "changed"), []byte("new"), 0o644))

	got, err := r.drillFiles(t.Context(), r.mustList(t).Files[0], func(string) {})
	if must(t, err); !strings.Contains(got, "read 2 files, and 1 of them equal") {
		t.Errorf("got %q", got)
	}
}

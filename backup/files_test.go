package backup

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestANameThatIsNotUTF8DoesNotChangeWhichFilesComeBack(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.2.97")
	dir := filepath.Join(r.host.Layout.Root, "uploads")
	must(t, os.MkdirAll(dir+"/empty", 0o755))
	for _, name := range []string{"caf\xe9", "from-a-zip", "plain"} {
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(name), 0o644))
	}
	must(t, os.Chtimes(dir+"/from-a-zip", time.Time{}, time.Now().Add(time.Minute)))
	at := time.Now()
	time.Sleep(20 * time.Millisecond) // the kernel's clock for files is coarse
	must(t, os.WriteFile(dir+"/empty/later", nil, 0o644))
	b := backups.FileBackup{At: at.Add(time.Second), Node: "a", Cluster: r.host.Record.Info.ID}
	must(t, r.Files.Backup(t.Context(), b, r.host.Layout.Root, []string{"uploads"}, func(string) {}))
	after, err := r.ListFiles(t.Context(), r.mustList(t).Files[0])
	must(t, err)

	before := backups.Listing{At: at.Add(-time.Hour)}
	files, inDoubt := backups.FilesAt(at, before, after, backups.Versions{Folders: []cluster.FilePath{"/uploads"}, Reach: true})
	var got []cluster.FilePath
	for _, f := range files {
		got = append(got, f.Path)
	}
	want := []cluster.FilePath{"/uploads", "/uploads/caf\xe9", "/uploads/empty", "/uploads/from-a-zip", "/uploads/plain"}
	if !slices.Equal(got, want) || len(inDoubt) > 0 {
		t.Errorf("got %q with %q in doubt, want %q", got, inDoubt, want)
	}
}

package restic

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// Some of these names look the same in JSON, and some are patterns for others.
func TestUnusualNamesAreListedAndRestoredExactly(t *testing.T) {
	t.Parallel()
	root, to, ctx := t.TempDir(), t.TempDir(), t.Context()
	wanted := []cluster.FilePath{"/d/*", "/d/**/x", "/d/?", "/d/[a]", `/d/\a`, `/d/a\`, "/d/a\xe9", "/d/b\xff*", "/d/c\n/d/a", "/d/e\r\n", "/d/\xf0\x9f \n"}
	names := append([]cluster.FilePath{"/d/a", "/d/x", "/d/a\xe8", "/d/a\ufffd", "/d/b\xffb", "/d/\x1b[1m%s\t\"ü"}, wanted...)
	for _, name := range names {
		must(t, os.MkdirAll(filepath.Dir(root+string(name)), 0o755))
		must(t, os.WriteFile(root+string(name), []byte(name), 0o644))
	}
	r := &Repository{Location: t.TempDir(), Key: "key", CacheDir: t.TempDir()}
	must(t, r.Init(ctx))
	must(t, r.Backup(ctx, backups.FileBackup{Cluster: "c", Node: "a", At: time.Now()}, root, []string{"d"}, func(string) {}))
	all, err := r.List(ctx)
	must(t, err)
	files, err := r.Files(ctx, all[0].ID)
	must(t, err)
	must(t, r.Restore(ctx, all[0].ID, to, wanted))
	for _, name := range names {
		if !slices.ContainsFunc(files, func(f cluster.FileVersion) bool { return f.Path == name && f.Size == int64(len(name)) }) {
			t.Errorf("%q is not listed", name)
		}
		if text, _ := os.ReadFile(to + string(name)); (string(text) == string(name)) != slices.Contains(wanted, name) {
			t.Errorf("%q has %q after the restore", name, text)
		}
	}
}

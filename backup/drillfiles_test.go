package backup

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/tree"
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

func TestADrillFailsIfADirectoryListingIsDamaged(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.2.61")
	dir := filepath.Join(r.host.Layout.Root, "uploads")
	must(t, os.MkdirAll(filepath.Dir(r.host.Layout.Config), 0o755))
	must(t, os.WriteFile(r.host.Layout.Config, []byte("files: [{path: /uploads}]\n"), 0o644))
	must(t, os.MkdirAll(dir+"/d", 0o755))
	must(t, os.WriteFile(dir+"/d/empty", nil, 0o644)) // so the only pack holds the listings
	must(t, os.Link(dir+"/d/empty", dir+"/d/not\nUTF-8\xff"))
	must(t, os.Symlink("empty", dir+"/d/link"))
	must(t, syscall.Mkfifo(dir+"/d/pipe", 0o644))
	b := backups.FileBackup{At: time.Now(), Node: "a", Cluster: r.host.Record.Info.ID}
	must(t, r.Files.Backup(t.Context(), b, r.host.Layout.Root, []string{"uploads"}, func(string) {}))
	b = r.mustList(t).Files[0]
	got, err := r.drillFiles(t.Context(), b, func(string) {})
	if must(t, err); !strings.Contains(got, "read 2 files") {
		t.Errorf("got %q", got)
	}

	packs, err := filepath.Glob(r.Files.Location + "/data/*/*")
	if must(t, err); len(packs) != 1 {
		t.Fatalf("the packs are %q, want one", packs)
	}
	pack, err := os.ReadFile(packs[0])
	must(t, err)
	pack[20]++ // in the first listing, which is that of d
	must(t, os.Chmod(packs[0], 0o600))
	must(t, os.WriteFile(packs[0], pack, 0o600))
	// restic 0.18.0 crashes, and 0.18.1 prints JSON.
	cause := regexp.MustCompile(`exit status \d: ((\{.*"message":")?decrypting blob .* failed|panic: )`)
	if got, err := r.drillFiles(t.Context(), b, func(string) {}); err == nil || !cause.MatchString(errorText(err)) {
		t.Errorf("got %q and %v, want restic's error", got, err)
	}
}

// restic passes over such a backup, so the drill would read an older one.
func TestADrillFailsIfABackupIsUnreadable(t *testing.T) {
	t.Parallel()
	r, ctx := newRepository(t, pgtest.Dir(t), "127.71.2.62"), t.Context()
	damaged := filepath.Join(r.Files.Location, "snapshots", strings.Repeat("ab", 32))
	must(t, os.WriteFile(damaged, make([]byte, 300), 0o644))
	if _, err := new(runner).drillNewest(ctx, r, task{}, nil); err == nil || !strings.Contains(err.Error(), "abababab") {
		t.Errorf("the drill ends with %v, want the name of the backup", err)
	}
}

// A read from a FIFO waits for as long as a writer has it open.
func TestADrillDoesNotWaitForAFIFO(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	must(t, syscall.Mkfifo(dir+"/saved", 0o644))
	writer, err := os.OpenFile(dir+"/saved", os.O_RDWR, 0)
	must(t, err)
	defer writer.Close()
	defer time.AfterFunc(5*time.Second, func() { writer.Close() }).Stop()
	root, err := tree.Open(dir)
	must(t, err)
	defer root.Close()
	if sum, _ := liveSum(root, "saved"); sum != "" {
		t.Error("the drill has read the FIFO to its end")
	}
}

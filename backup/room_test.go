package backup

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// smallDisk returns an empty directory with that much room. Only root can make one.
func smallDisk(t *testing.T, size string) (dir string, ok bool) {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return "", false
	}
	dir = pgtest.Dir(t)
	must(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=755,size="+size))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir, true
}

// The next backup would remove the incomplete one, but it starts only when the WAL is archived.
func TestBackupThatDoesNotFitLeavesRoomForWAL(t *testing.T) {
	t.Parallel()
	disk, ok := smallDisk(t, "20m")
	if !ok {
		return
	}
	r, ctx := newRepository(t, disk, "127.71.4.188"), t.Context()
	r.saveDatabase(t)
	var fs syscall.Statfs_t
	must(t, syscall.Statfs(disk, &fs))
	must(t, os.WriteFile(filepath.Join(disk, "filler"), make([]byte, int64(fs.Bavail)*fs.Bsize-1<<20), 0o600))
	if err := r.Database.Backup(ctx, true, "a", nil, func(string) {}); err == nil {
		t.Fatal("the second backup fits")
	}
	history := filepath.Join(r.Database.Local.DataDir, "pg_wal", "00000002.history")
	must(t, os.WriteFile(history, []byte("1\t0/9000000\ttest\n"), 0o644))
	must(t, r.Database.Push(ctx, history))
	must(t, r.Database.Verify(ctx))
	if all := r.mustList(t).Database.Backups; len(all) != 1 {
		t.Errorf("the backups are %+v, want the first one", all)
	}
}

// The base backup fits, but the database has grown since.
func TestReplayStopsBeforeTheDiskIsFull(t *testing.T) {
	t.Parallel()
	disk, ok := smallDisk(t, "310m")
	if !ok {
		return
	}
	n, ctx := newActiveNode(t, "127.71.4.187"), t.Context()
	n.backUpTable(t)
	for _, name := range []string{"a", "b", "c", "d", "e", "f"} { // 7 MB each, with little WAL
		n.execute(t, "create database "+name+" strategy file_copy")
	}
	n.archiveAll(t)
	p, err := n.repo.Find(ctx, time.Now(), nil)
	must(t, err)

	var hasReplayed bool
	_, _, err = p.RestoreDatabase(ctx, n.pg, filepath.Join(disk, "restored"), 1000, func(text string) {
		hasReplayed = hasReplayed || strings.HasPrefix(text, "replaying")
	})
	if !hasReplayed || !errors.Is(err, pgrepl.ErrNoSpace) {
		t.Errorf("got %v, want ErrNoSpace during the replay; replay has begun: %t", err, hasReplayed)
	}
}

// Whoever can write to the repository replaces a segment after recovery has read it. Without the
// suffix .zst, pgBackRest writes all that it decrypts.
func TestAPlantedSegmentCannotFillTheDisk(t *testing.T) {
	t.Parallel()
	disk, ok := smallDisk(t, "310m")
	if !ok {
		return
	}
	n, ctx := newActiveNode(t, "127.71.4.213"), t.Context()
	n.backUpTable(t)
	n.archiveAll(t)
	p, err := n.repo.Find(ctx, time.Now().Add(time.Hour), nil)
	must(t, err)
	scratch, err := p.fetch(ctx, n.pg, filepath.Join(disk, "restored"), func(string) {})
	must(t, err)
	defer scratch.Close()
	_, last, err := p.segments(ctx, scratch)
	must(t, err)
	files, err := filepath.Glob(filepath.Join(n.repo.Database.Path, "archive/*/*/*", last.Name()+"-*.zst"))
	must(t, err)
	must(t, os.Truncate(files[0], 1<<30))
	must(t, os.Rename(files[0], strings.TrimSuffix(files[0], ".zst")))

	if err := p.checkLastSegment(ctx, last, scratch, time.Time{}); !errors.Is(err, pgrepl.ErrNoSpace) {
		t.Errorf("got %v, want ErrNoSpace before the disk is full", err)
	}
}

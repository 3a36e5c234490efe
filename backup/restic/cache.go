package restic

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/internal/wait"
)

// usesCache is false for a directory. By a link in it, PostgreSQL's user could make restic copy any
// file into the cache, which that user owns.
func (r *Repository) usesCache() bool { return strings.HasPrefix(r.Location, "s3:") }

// PrepareCacheDir creates CacheDir, and deletes a cache that is out of use. It ignores errors,
// because restic works without the directory.
func (r *Repository) PrepareCacheDir() {
	if os.MkdirAll(r.CacheDir, 0o700) == nil && r.User.Own(r.CacheDir) == nil && !r.usesCache() {
		r.deleteCache()
	}
}

func (r *Repository) deleteCache() {
	entries, _ := os.ReadDir(r.CacheDir)
	for _, e := range entries {
		if e.IsDir() { // a file may be a pack of a running restic
			_ = os.RemoveAll(filepath.Join(r.CacheDir, e.Name()))
		}
	}
}

var errLargeCache = errors.New("stopped because restic's cache took more than half of the room on its disk")

// runWithLimitedCache runs restic, and stops it if the cache gets too large. restic stores a file
// there before it checks it, and keeps it. So whoever can write to the bucket could fill the disk,
// which may be the database's.
func (r *Repository) runWithLimitedCache(ctx context.Context, op command.Op) (string, error) {
	dir, err := os.Open(r.CacheDir)
	if err == nil {
		defer dir.Close()
	}
	if err != nil || slices.Contains(op.Argv, "--no-cache") {
		return r.User.Run(ctx, op)
	}
	watch := cacheWatch{r, math.MaxInt64}
	if watch.check() != nil { // other files have taken the room, which must not fail a restore
		r.deleteUnusedCache(dir)
		op.Argv = slices.Insert(op.Argv, 1, "--no-cache")
		return r.User.Run(ctx, op)
	}
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_SH)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() {
		cancel(wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return false, watch.check() }))
	}()
	out, err := r.User.Run(ctx, op)
	if !errors.Is(context.Cause(ctx), errLargeCache) {
		return out, err
	}
	r.deleteUnusedCache(dir)
	return out, fmt.Errorf("%s: %w. Make room at %s, or look for foreign files below files/ in the bucket",
		op.Label, errLargeCache, r.CacheDir)
}

// deleteUnusedCache deletes the cache unless a restic uses it. A deleted file could still grow, and
// would not be seen. dir is CacheDir, and is unlocked afterwards.
func (r *Repository) deleteUnusedCache(dir *os.File) {
	if unix.Flock(int(dir.Fd()), unix.LOCK_EX|unix.LOCK_NB) == nil {
		r.deleteCache()
	}
	_ = unix.Flock(int(dir.Fd()), unix.LOCK_UN)
}

// smallCache is the size that is always allowed, so that a full disk prevents no restore.
const smallCache = 32 << 20

// cacheWatch compares the cache with the free space that it leaves.
type cacheWatch struct {
	*Repository
	measureBelow int64 // of free space; the cache has thousands of files
}

// check returns errLargeCache if the cache is the larger of the two.
func (w *cacheWatch) check() error {
	var disk unix.Statfs_t
	err := unix.Statfs(w.CacheDir, &disk)
	free := int64(disk.Bavail) * disk.Bsize
	if err != nil || free >= w.measureBelow {
		return nil
	}
	size := w.cacheSize(disk.Bsize)
	if size > max(free, smallCache) {
		return errLargeCache
	}
	w.measureBelow = (free + size) / 2
	return nil
}

// cacheSize adds a block to the size of each file.
func (r *Repository) cacheSize(block int64) (size int64) {
	_ = filepath.WalkDir(r.CacheDir, func(_ string, e fs.DirEntry, err error) error {
		if err != nil { // restic renames and deletes files meanwhile
			return nil
		}
		if info, err := e.Info(); err == nil {
			size += info.Size() + block
		}
		return nil
	})
	return size
}

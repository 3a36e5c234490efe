package pgrepl

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// headroom is the free space that a clone needs beyond the size of the database, for WAL that is
// streamed meanwhile and for file system overhead. A Scratch leaves as much to the real server.
const headroom = 256 << 20

// freeSpace returns the bytes that unprivileged users may still write to the file system of dir.
func freeSpace(dir string) (int64, error) {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return 0, fmt.Errorf("measure free space at %s: %w", dir, err)
	}
	return int64(fs.Bavail) * fs.Bsize, nil
}

// requireFree fails with ErrNoSpace unless the file system of dir has need bytes free.
func requireFree(dir string, need int64) error {
	free, err := freeSpace(dir)
	if err == nil && free < need {
		return fmt.Errorf("%w: %s are needed at %s and %s are free", ErrNoSpace, megabytes(need), dir, megabytes(free))
	}
	return err
}

func megabytes(n int64) string {
	const mega = 1 << 20
	return fmt.Sprintf("%d MB", (n+mega-1)/mega)
}

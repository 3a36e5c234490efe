package membership

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
)

func TestFilesThatAreNotSyncedAreNoObstacle(t *testing.T) {
	for mode, obstacles := range map[uint32]int{syscall.S_IFSOCK: 0, syscall.S_IFIFO: 0, syscall.S_IFREG: 1} {
		dir := t.TempDir()
		must(t, syscall.Mknod(filepath.Join(dir, "app"), mode|0o600, 0))
		if found, err := ownFiles([]config.Folder{{Path: dir}}); err != nil || len(found) != obstacles {
			t.Errorf("mode %#o: got %q, %v; want %d obstacles", mode, found, err, obstacles)
		}
	}
}

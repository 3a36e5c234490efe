package pgtest

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// ReceivePartialFork leaves the files of a WAL receiver whose upstream has died before the fork
// of its newest timeline: the history file, and a segment that ends in zeros. from and to are data
// directories. cut returns the offset of the zeros for that of the fork.
func ReceivePartialFork(t testing.TB, from, to string, cut func(fork int) int) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	info, err := os.Stat(to)
	check(err)
	owner := info.Sys().(*syscall.Stat_t)
	receive := func(name string, content []byte) {
		file := filepath.Join(to, "pg_wal", name)
		check(os.WriteFile(file+".new", content, 0o600))
		check(os.Chown(file+".new", int(owner.Uid), int(owner.Gid)))
		check(os.Rename(file+".new", file))
	}
	histories, err := filepath.Glob(filepath.Join(from, "pg_wal", "*.history"))
	check(err)
	newest := slices.Max(histories)
	text, err := os.ReadFile(newest)
	check(err)
	history, err := wal.ParseHistory(string(text))
	check(err)

	const size = 16 << 20
	fork := history[len(history)-1].LSN
	name := strings.TrimSuffix(filepath.Base(newest), ".history") + backups.Segment{Start: fork - fork%size, Size: size}.Name()[8:]
	segment, err := os.ReadFile(filepath.Join(from, "pg_wal", name))
	check(err)
	clear(segment[cut(int(fork%size)):])
	receive(filepath.Base(newest), text)
	receive(name, segment)
}

// Halfway is a cut for ReceivePartialFork, at the end of a page.
func Halfway(fork int) int { return fork / 2 / 8192 * 8192 }

package pgrepl_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestCheckRoomForWAL(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.9.54")
	check := func(slots, keep, want string) {
		t.Helper()
		conf := "max_wal_size = 32MB\nmax_slot_wal_keep_size = " + slots + "\nwal_keep_size = " + keep + "\n"
		must(t, os.WriteFile(filepath.Join(n.Instance.DataDir, "postgresql.auto.conf"), []byte(conf), 0o600))
		got, err := n.Settings.CheckRoomForWAL(ctxOf(t))
		if err != nil || !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("with %s for slots and %s to keep: got %q, %v; want %q", slots, keep, got, err, want)
		}
	}
	check("16MB", "0", "")
	check("-1", "0", "")
	check("10TB", "1GB", "may keep 10485792 MB")
	check("16MB", "10TB", "may keep 10485792 MB")

	// The WAL that is on the disk counts as room. The file is sparse.
	file := filepath.Join(n.Instance.DataDir, "pg_wal", "kept")
	must(t, os.WriteFile(file, nil, 0o600))
	must(t, os.Truncate(file, 10<<40))
	check("10TB", "1GB", "")
}

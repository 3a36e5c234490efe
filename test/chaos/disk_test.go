package chaos

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestDisks(t *testing.T) {
	root := t.TempDir()
	all := disksOf(root)
	err := all.create(t.Context())
	if os.Geteuid() != 0 {
		if err == nil {
			t.Error("mounted a disk without being root")
		}
		return
	}
	defer func() { must(t, all.unmount()) }()
	must(t, err)
	write := func(d disk, name string) error {
		return os.WriteFile(filepath.Join(d.dir, name), make([]byte, 1<<20), 0o600)
	}
	for _, d := range all {
		must(t, write(d, "synced"))
		must(t, all.sync())
		must(t, write(d, "unsynced"))
		must(t, all.cutPower(t.Context()))
		for name, want := range map[string]int{"synced": 1 << 20, "unsynced": 0} {
			if data, _ := os.ReadFile(filepath.Join(d.dir, name)); len(data) != want {
				t.Errorf("%s: the %s file has %d bytes after a power cut, want %d", d.dir, name, len(data), want)
			}
		}
	}

	d := databaseDisk(root)
	must(t, d.fill())
	if err := write(d, "more"); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("a write to the full disk returned %v, want ENOSPC", err)
	}
	must(t, d.empty())
	must(t, write(d, "more"))
}

package pgrepl

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestMissingFolderAsksForMount(t *testing.T) {
	d := &DataDir{cfg: &Config{DataDir: filepath.Join(t.TempDir(), "15/main")}, user: &systemUser{}}
	_, probed := d.Probe()
	_, locked := d.lock()
	for _, err := range []error{probed, locked} {
		if !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), "is the right disk mounted?") {
			t.Errorf("the error is %v", err)
		}
	}
}

// This test fills a real disk of 1 MB, which only root can mount.
func TestProbe(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a small disk")
		return
	}
	dir := t.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=1m"); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) }()
	file := filepath.Join(dir, "main.probe")
	if free, err := probe(file); err != nil || free < 900<<10 || free > 1<<20 {
		t.Errorf("%d bytes are free: %v", free, err)
	}
	filler := filepath.Join(dir, "filler")
	if err := os.WriteFile(filler, make([]byte, 2<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the disk did not fill up: %v", err)
	}
	if _, err := probe(file); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("on a full disk: %v", err)
	}
	if _, err := os.Stat(file); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the probe file still exists: %v", err)
	}
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	if _, err := probe(file); err != nil {
		t.Errorf("with room again: %v", err)
	}
}

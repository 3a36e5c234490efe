package pgrepl

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/understudy-ha/understudy/cluster"
)

// probeSize is one block of most file systems.
const probeSize = 4096

// Probe writes, syncs and removes a small file next to the data directory. It returns the free
// bytes that unprivileged users have on that file system. It hangs if the disk hangs.
func (d *DataDir) Probe() (free int64, err error) { return probe(d.cfg.DataDir + ".probe") }

func probe(file string) (free int64, err error) {
	f, err := os.OpenFile(file, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o600)
	if err != nil {
		return 0, fmt.Errorf("probe the disk: %w", withMountHint(err))
	}
	defer f.Close()
	defer os.Remove(file)
	if _, err := f.Write(make([]byte, probeSize)); err != nil {
		return 0, fmt.Errorf("probe the disk: %w", err)
	}
	if err := f.Sync(); err != nil {
		return 0, fmt.Errorf("probe the disk: %w", err)
	}
	return freeSpace(filepath.Dir(file))
}

// withMountHint explains a failure to create a file beside the data directory, if the folder for
// both is missing.
func withMountHint(err error) error {
	if !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return fmt.Errorf("the folder of the data directory is missing; %s (%w)", cluster.MountHint, err)
}

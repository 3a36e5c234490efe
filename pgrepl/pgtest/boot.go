package pgtest

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl"
)

// PrepareBoot does what the server's unit does before each start: it makes the server start as a
// standby. After an unfinished rewind the error wraps pgrepl.ErrRewinding.
func PrepareBoot(dataDir string) error {
	if _, err := os.Lstat(dataDir + ".rewinding"); err == nil {
		return fmt.Errorf("start %s: %w", dataDir, pgrepl.ErrRewinding)
	}
	signal := filepath.Join(dataDir, "standby.signal")
	if err := os.WriteFile(signal, nil, 0o600); err != nil {
		return err
	}
	info, err := os.Stat(dataDir)
	if err != nil || os.Geteuid() != 0 {
		return err
	}
	// The server must own the file, because it reads it when another node clones it.
	owner := info.Sys().(*syscall.Stat_t)
	return os.Chown(signal, int(owner.Uid), int(owner.Gid))
}

// CountStart counts a start as the server's unit does. It fails if the data directory is outdated.
func (i *Instance) CountStart() error {
	_, err := i.as.Run(context.Background(), command.Op{Label: "count the start", Argv: []string{"/bin/sh", "-c",
		pgrepl.CountStartScript, i.DataDir + ".starts", filepath.Join(filepath.Dir(i.ConfigFile), "understudy/starts")}})
	return err
}

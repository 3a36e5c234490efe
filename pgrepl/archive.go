package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/internal/command"
)

// archiveTimeout limits how long a stuck archive can delay a rewind.
const archiveTimeout = time.Minute

// archivePending runs archive_command, in order, for the segments that the stopped server has not
// archived yet. Otherwise the archive would have a gap: pg_rewind deletes them, and a new primary
// does not archive WAL that it received as a standby. Segments that fail to archive are copied to
// DATADIR.unarchived for the operator.
func (cp *Copier) archivePending(ctx context.Context, progress func(string)) error {
	ready, err := cp.cfg.readyFiles()
	if err != nil || len(ready) == 0 {
		return err
	}
	mode, err := cp.data.configured(ctx, "archive_mode")
	if err != nil || mode == "off" {
		return err
	}
	archiveCommand, err := cp.data.configured(ctx, "archive_command")
	if err != nil {
		return err
	}
	slices.Sort(ready)
	progress(fmt.Sprintf("archiving %d segments before the rewind deletes them", len(ready)))
	archiveCtx, cancel := context.WithTimeout(ctx, archiveTimeout)
	defer cancel()
	for i, status := range ready {
		if err := cp.archive(archiveCtx, archiveCommand, strings.TrimSuffix(filepath.Base(status), ".ready")); err != nil {
			cp.cfg.Logger.Warn("archiving failed; keeping a copy of the segments", "in", cp.cfg.unarchived(), "segments", len(ready)-i, "error", err)
			return cp.keepUnarchived(ctx, ready[i:])
		}
		if err := os.Rename(status, strings.TrimSuffix(status, ".ready")+".done"); err != nil {
			return fmt.Errorf("archive: %w", err)
		}
	}
	return nil
}

// readyFiles lists the status files of the segments that wait for archive_command.
func (c *Config) readyFiles() ([]string, error) {
	return filepath.Glob(filepath.Join(c.DataDir, "pg_wal/archive_status/*.ready"))
}

func (cp *Copier) archive(ctx context.Context, archiveCommand, name string) error {
	if archiveCommand == "" {
		return errors.New("archive_command is empty")
	}
	line := strings.NewReplacer("%%", "%", "%p", "pg_wal/"+name, "%f", name).Replace(archiveCommand)
	_, err := cp.user.Run(ctx, command.Op{Label: "archive " + name, Argv: []string{"/bin/sh", "-c", `cd -- "$1" && eval "$2"`, "sh", cp.cfg.DataDir, line}})
	return err
}

func (c *Config) unarchived() string { return c.DataDir + ".unarchived" }

// keepUnarchived copies the pending segments to a folder next to the data directory. Hard links
// would not work, because PostgreSQL recycles segments.
func (cp *Copier) keepUnarchived(ctx context.Context, ready []string) error {
	if err := cp.user.makeDir(cp.cfg.unarchived(), 0o700); err != nil {
		return err
	}
	argv := []string{"/bin/cp", "--preserve=mode,timestamps", "--reflink=auto", "--target-directory=" + cp.cfg.unarchived()}
	for _, status := range ready {
		argv = append(argv, filepath.Join(cp.cfg.DataDir, "pg_wal", strings.TrimSuffix(filepath.Base(status), ".ready")))
	}
	_, err := cp.user.Run(ctx, command.Op{Label: "copy unarchived segments", Argv: argv})
	return err
}

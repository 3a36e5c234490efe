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

	"github.com/understudy-ha/understudy/pgrepl/internal/command"
)

// archiveTimeout limits how long a stuck archive can delay a rewind.
const archiveTimeout = time.Minute

// archivePending runs archive_command, in order, for the segments that the stopped server has not
// archived yet. Otherwise the archive would have a gap: pg_rewind deletes them, and a new primary
// does not archive WAL that it received as a standby. Segments that fail to archive are copied to
// DATADIR.unarchived for the operator.
func (s *Server) archivePending(ctx context.Context, progress func(string)) error {
	ready, err := filepath.Glob(filepath.Join(s.DataDir, "pg_wal/archive_status/*.ready"))
	if err != nil || len(ready) == 0 {
		return err
	}
	mode, err := s.configured(ctx, "archive_mode")
	if err != nil || mode == "off" {
		return err
	}
	archiveCommand, err := s.configured(ctx, "archive_command")
	if err != nil {
		return err
	}
	slices.Sort(ready)
	progress(fmt.Sprintf("archiving %d segments before the rewind deletes them", len(ready)))
	archiveCtx, cancel := context.WithTimeout(ctx, archiveTimeout)
	defer cancel()
	for i, status := range ready {
		if err := s.archive(archiveCtx, archiveCommand, strings.TrimSuffix(filepath.Base(status), ".ready")); err != nil {
			s.log.Warn("archiving failed; keeping a copy of the segments", "in", s.unarchived(), "segments", len(ready)-i, "error", err)
			return s.keepUnarchived(ctx, ready[i:])
		}
		if err := os.Rename(status, strings.TrimSuffix(status, ".ready")+".done"); err != nil {
			return fmt.Errorf("archive: %w", err)
		}
	}
	return nil
}

func (s *Server) archive(ctx context.Context, archiveCommand, name string) error {
	if archiveCommand == "" {
		return errors.New("archive_command is empty")
	}
	line := strings.NewReplacer("%%", "%", "%p", "pg_wal/"+name, "%f", name).Replace(archiveCommand)
	_, err := s.run.Run(ctx, command.Op{Label: "archive " + name, Argv: []string{"/bin/sh", "-c", `cd -- "$1" && eval "$2"`, "sh", s.DataDir, line}})
	return err
}

func (s *Server) unarchived() string { return s.DataDir + ".unarchived" }

// keepUnarchived copies the pending segments to a folder next to the data directory. Hard links
// would not work, because PostgreSQL recycles segments.
func (s *Server) keepUnarchived(ctx context.Context, ready []string) error {
	if err := s.makeDir(s.unarchived(), 0o700); err != nil {
		return err
	}
	argv := []string{"/bin/cp", "--preserve=mode,timestamps", "--reflink=auto", "--target-directory=" + s.unarchived()}
	for _, status := range ready {
		argv = append(argv, filepath.Join(s.DataDir, "pg_wal", strings.TrimSuffix(filepath.Base(status), ".ready")))
	}
	_, err := s.run.Run(ctx, command.Op{Label: "copy unarchived segments", Argv: argv})
	return err
}

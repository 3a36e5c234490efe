package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// A standby streams a new timeline from the start of the segment that holds the fork. If the stream
// ends before the fork, that file has a hole where the former timeline's file has WAL. We call it a
// partial fork. PostgreSQL reads only the later timeline's file. So a promotion crashes, and after
// a restart the server stalls, or reports a position before commits that it has confirmed.

// removePartialForks deletes the partial forks of the timelines after reached, on a detached
// standby. If there are any, it stops the server, and the error wraps ErrNotRunning.
func (r *Replication) removePartialForks(ctx context.Context, reached wal.Timeline) error {
	const reason = "it has received only a part of a new timeline's first segment"
	files, err := r.data.partialForks(ctx, reached)
	if err != nil || len(files) == 0 {
		return err
	}
	r.cfg.Logger.Warn("restarting a standby, because "+reason, "files", files)
	if err := r.shutDown(ctx, reason); !errors.Is(err, ErrNotRunning) {
		return err
	}
	// A server that did not answer may have had a WAL receiver until now.
	if files, err = r.data.partialForks(ctx, reached); err != nil {
		return err
	}
	if err := r.user.remove(files...); err != nil {
		return err
	}
	return r.shutDown(ctx, reason) // a server that has started meanwhile may have read the files
}

// partialForks returns the paths of the partial forks of the timelines after reached.
func (d *DataDir) partialForks(ctx context.Context, reached wal.Timeline) ([]string, error) {
	histories, err := d.historyFiles()
	if err != nil {
		return nil, err
	}
	var partial []string
	for _, file := range histories {
		timeline := timelineOf(strings.TrimSuffix(filepath.Base(file), ".history"))
		if timeline <= reached {
			continue
		}
		history, err := d.History(ctx, timeline)
		if err != nil {
			return nil, err
		}
		err = d.user.Do(func() error {
			if name := partialFork(filepath.Dir(file), timeline, history); name != "" {
				partial = append(partial, filepath.Join(filepath.Dir(file), name))
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return partial, nil
}

// partialFork returns the name of a timeline's first segment, if that lacks a page before the fork
// which an ancestor's file has. A file that cannot be read proves nothing.
func partialFork(dir string, timeline wal.Timeline, history wal.History) string {
	segments, _ := filepath.Glob(filepath.Join(globQuote(dir), fmt.Sprintf("%08X", uint32(timeline))+strings.Repeat("[0-9A-F]", 16)))
	if len(segments) == 0 || len(history) == 0 {
		return ""
	}
	segment, err := os.Stat(segments[0])
	if err != nil || segment.Size() == 0 {
		return ""
	}
	size, fork := wal.LSN(segment.Size()), history[len(history)-1].LSN
	own := walFiles{dir, timeline, size}
	for at := fork - fork%size; at < fork; at += walPageSize {
		ancestorHasIt := func(f wal.Fork) bool {
			page, _ := own.readPage(walFiles{dir, f.Timeline, size}.name(at), at)
			return at < f.LSN && page != nil
		}
		if page, err := own.readPage(own.name(at), at); err != nil {
			return ""
		} else if page == nil && slices.ContainsFunc(history, ancestorHasIt) {
			return own.name(at)
		}
	}
	return ""
}

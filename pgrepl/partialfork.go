package pgrepl

import (
	"bytes"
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

// PrepareStart repairs what would keep a stopped standby from replaying all its WAL: partial forks,
// and limits below those of its primary.
func (r *Replication) PrepareStart(ctx context.Context) error {
	return errors.Join(r.removePartialForks(ctx), r.settings.RaiseLimits(ctx))
}

// stopForPartialForks stops a detached standby that has a partial fork, and removes it. The error
// then wraps ErrNotRunning. If the stop outlasts ctx, PrepareStart or the next Detach removes it.
//
// reached is the standby's timeline, or zero. The history files after it must stay, because the
// hole may be what keeps replay from them.
func (r *Replication) stopForPartialForks(ctx context.Context, reached wal.Timeline) error {
	files, err := r.data.partialForks(ctx, reached)
	if err != nil || len(files) == 0 {
		return err
	}
	stopped := r.shutDown(ctx, "it has received only a part of a new timeline's first segment")
	return errors.Join(stopped, r.removePartialForks(ctx))
}

// removePartialForks does nothing while a server runs: its WAL receiver may complete the files, and
// its replay would not notice that they are gone.
func (r *Replication) removePartialForks(ctx context.Context) error {
	if r.data.postmaster() != 0 {
		return nil
	}
	files, err := r.data.partialForks(ctx, 0)
	if err != nil || len(files) == 0 || r.data.postmaster() != 0 {
		return err
	}
	r.cfg.Logger.Warn("removing the half-received first segment of a new timeline", "files", files)
	return r.user.remove(files...)
}

// partialForks returns the paths of the partial forks of the timelines after reached. It looks
// only at timelines that have WAL: each partition leaves dozens of history files without any.
func (d *DataDir) partialForks(ctx context.Context, reached wal.Timeline) ([]string, error) {
	if reached == 0 { // replay has passed all forks before the last checkpoint
		if control, err := d.ControlData(ctx); err == nil {
			reached = control.Timeline
		}
	}
	dir := filepath.Join(d.cfg.DataDir, "pg_wal")
	segments, err := filepath.Glob(filepath.Join(globQuote(dir), strings.Repeat("[0-9A-F]", 24)))
	if err != nil {
		return nil, fmt.Errorf("look for timelines: %w", err)
	}
	var partial []string
	checked := reached
	for _, segment := range segments { // ordered by timeline
		timeline := timelineOf(filepath.Base(segment)[:8])
		if timeline <= checked || !exists(filepath.Join(dir, timeline.HistoryFile())) {
			continue
		}
		checked = timeline
		history, err := d.History(ctx, timeline)
		if err != nil {
			return nil, err
		}
		err = d.user.Do(func() error {
			if name := partialFork(dir, timeline, history); name != "" {
				partial = append(partial, filepath.Join(dir, name))
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return partial, nil
}

// partialFork returns the name of a timeline's first segment, if that has zeros before the fork
// where an ancestor's file has WAL. A file that cannot be read proves nothing.
func partialFork(dir string, timeline wal.Timeline, history wal.History) string {
	segments := segmentsOf(dir, timeline)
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
		page, err := own.readPage(own.name(at), at)
		if err != nil {
			return ""
		}
		page = bytes.TrimRight(page, "\x00")
		ancestorHasMore := func(f wal.Fork) bool {
			if at >= f.LSN {
				return false
			}
			shared, _ := own.readPage(walFiles{dir, f.Timeline, size}.name(at), at)
			shared = bytes.TrimRight(shared[:min(len(shared), int(f.LSN-at))], "\x00")
			return len(shared) > len(page) && bytes.HasPrefix(shared, page)
		}
		if len(page) < walPageSize && slices.ContainsFunc(history, ancestorHasMore) {
			return own.name(at)
		}
	}
	return ""
}

// segmentsOf returns the paths of a timeline's WAL segments in dir, in order.
func segmentsOf(dir string, timeline wal.Timeline) []string {
	name := fmt.Sprintf("%08X", uint32(timeline)) + strings.Repeat("[0-9A-F]", 16)
	segments, _ := filepath.Glob(filepath.Join(globQuote(dir), name)) // the pattern is valid
	return segments
}

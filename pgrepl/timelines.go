package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/internal/wait"
)

// skipped is the reason in the last line of a placeholder history file. PostgreSQL ignores it. We
// use it to tell placeholders from real timelines.
const skipped = "skipped by understudy"

func placeholderLine(fork wal.Position) string {
	return fmt.Sprintf("%d\t%s\t%s\n", fork.Timeline, fork.LSN, skipped)
}

// SkipTimelines makes the next Promote skip n timeline numbers, which another partition may be
// using. PostgreSQL cannot tell two timelines with the same number apart.
//
// Call it on a standby between Detach and Promote. It waits until all received WAL is replayed, and
// writes a placeholder history file for each number, which forks at that position. Such a timeline
// is empty and a true ancestor of the next one, so the server may read it, crash and restart at any
// time. If the promotion is aborted, Follow removes the files. After a promotion they stay, because
// standbys request the history of every number.
//
// n must be one more than needed, so that no node is on the last skipped timeline. The server looks
// for new timelines all the time, and may make the last placeholder an ancestor of its new
// timeline. A node with less WAL of its own under that number would be sent the placeholder's WAL
// over its own, and shut down.
//
// It is idempotent. The error wraps ErrNotStandby on a primary, and ErrNotRunning without a server
// or after forgetBeforeFork. It wraps ErrDamagedWAL as that of Promote does.
func (r *Replication) SkipTimelines(ctx context.Context, n int) (err error) {
	if n <= 0 {
		return nil
	}
	defer wrap(&err, "skip %d timelines", n)
	if err := backups.CheckSkip(int64(n)); err != nil {
		return err
	}
	if err := r.UnblockReplay(ctx, true); err != nil { // finishReplay leaves a pause at the end of WAL
		return err
	}
	if err := r.finishReplay(ctx); err != nil {
		return err
	}
	at, err := r.waitReplayed(ctx)
	if err != nil {
		return err
	}
	if err := r.forgetBeforeFork(ctx); err != nil {
		return err
	}
	history, err := r.data.historyText(at.Timeline)
	if err != nil {
		return err
	}
	text := history + placeholderLine(at)
	// Write the highest number first. PostgreSQL searches upwards and stops at the first free
	// number, so it sees all files or none.
	for tl := at.Timeline + wal.Timeline(n); tl > at.Timeline; tl-- {
		file := filepath.Join(r.cfg.DataDir, "pg_wal", tl.HistoryFile())
		if exists(file) {
			continue
		}
		if err := r.user.writeFile(file, text, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// writePlaceholderSegments gives each placeholder among a branch's ancestors its one segment. A
// walsender reads the last segment of a timeline from the file of the next one. PostgreSQL creates
// no such file for a placeholder, so a standby that lacks WAL before the fork would need a clone.
func (r *Replication) writePlaceholderSegments(ctx context.Context, b backups.Branch) error {
	dir := filepath.Join(r.cfg.DataDir, "pg_wal")
	for i, fork := range b.History {
		if isEmpty := i > 0 && fork.LSN == b.History[i-1].LSN; !isEmpty {
			continue
		}
		var size int64
		if err := r.sessions.row(ctx, "select pg_size_bytes(current_setting('wal_segment_size'))", nil, &size); err != nil {
			return err
		}
		from := b.SegmentAt(fork.LSN, wal.LSN(size))
		to := backups.Segment{Timeline: fork.Timeline, Start: from.Start, Size: from.Size}
		if fork.LSN == to.Start || exists(filepath.Join(dir, to.Name())) || !exists(filepath.Join(dir, from.Name())) {
			continue
		}
		// Several nodes may write this segment, and an archive_command may refuse it the second time.
		if err := r.user.writeFile(filepath.Join(dir, "archive_status", to.Name()+".done"), "", 0o600); err != nil {
			return err
		}
		if err := r.user.Write(func() error { return copySegment(dir, from, to, fork.LSN) }); err != nil {
			return err
		}
	}
	return nil
}

// PrepareCatchUp writes the placeholders' segments on a standby that offers its WAL. It has not
// received them, because PostgreSQL streams no empty timeline.
func (r *Replication) PrepareCatchUp(ctx context.Context) error {
	at, err := r.sessions.identify(ctx)
	if err != nil {
		return err
	}
	history, err := r.data.History(ctx, at.Timeline)
	if err != nil {
		return err
	}
	return r.writePlaceholderSegments(ctx, backups.Branch{Timeline: at.Timeline, History: history})
}

// copySegment atomically creates a segment with another one's WAL up to end. A hard link would not
// do: PostgreSQL would recycle both names.
func copySegment(dir string, from, to backups.Segment, end wal.LSN) error {
	source, err := command.OpenRegular(filepath.Join(dir, from.Name()), os.O_RDONLY)
	if err != nil {
		return err
	}
	defer source.Close()
	temp, err := os.CreateTemp(dir, "xlogtemp.*") // PostgreSQL removes these after a crash
	if err != nil {
		return err
	}
	defer os.Remove(temp.Name())
	_, err = io.CopyN(temp, source, int64(end-to.Start))
	if err := errors.Join(err, temp.Truncate(int64(to.Size)), temp.Sync(), temp.Close()); err != nil {
		return err
	}
	return os.Rename(temp.Name(), filepath.Join(dir, to.Name()))
}

// waitReplayed waits until a detached standby has replayed all its WAL, and returns the position.
func (r *Replication) waitReplayed(ctx context.Context) (wal.Position, error) {
	var at wal.Position
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		receiver, idle, _, err := r.receiving(ctx)
		switch {
		case err != nil:
			return false, err
		case receiver != 0:
			return false, errors.New("the standby still receives WAL; detach it first")
		case !idle:
			return false, nil
		}
		now, err := r.sessions.identify(ctx)
		if err != nil {
			return false, err
		}
		var replayed string
		err = r.sessions.row(ctx, "select coalesce(pg_last_wal_replay_lsn()::text, '')", nil, &replayed)
		at = wal.Position{Timeline: now.Timeline, LSN: lsnOrZero(replayed)}
		return at.LSN != 0, err
	})
	return at, err
}

// forgetUnreached deletes the history files of timelines that this standby has not reached. They
// come from an aborted promotion, here or on the former upstream. PostgreSQL never fetches a
// history file that it has, and the next promotion may use the same number.
//
// A running server may already target such a timeline, so it is shut down, and the error wraps
// ErrNotRunning.
func (r *Replication) forgetUnreached(ctx context.Context, next Upstream) error {
	files, err := r.unreachedHistories(ctx, next)
	if err != nil || len(files) == 0 {
		return err
	}
	return r.forget(ctx, files)
}

// forgetBeforeFork is forgetUnreached for a detached standby that is about to be promoted. It keeps
// the standby's own placeholders. PostgreSQL would copy the newest history into that of its new
// timeline, and so claim WAL that it never had.
func (r *Replication) forgetBeforeFork(ctx context.Context) error {
	files, err := r.data.historyFiles()
	if err != nil {
		return err
	}
	at, err := r.sessions.identify(ctx)
	if err != nil || len(above(files, at.Timeline)) == 0 {
		return err
	}
	if err := r.UnblockReplay(ctx, true); err != nil { // as the promotion itself would
		return err
	}
	if at, err = r.waitReplayed(ctx); err != nil {
		return err
	}
	files = above(files, at.Timeline)
	for _, file := range files {
		text, err := r.user.ReadFile(file)
		if err != nil {
			return fmt.Errorf("look for timelines: %w", err)
		}
		if !strings.HasSuffix(string(text), placeholderLine(at)) {
			return r.forget(ctx, files)
		}
	}
	return nil
}

// above returns the history files of the timelines after one.
func above(files []string, timeline wal.Timeline) []string {
	return slices.DeleteFunc(slices.Clone(files), func(file string) bool { return filepath.Base(file) <= timeline.HistoryFile() })
}

// forget deletes history files, and shuts a running server down.
func (r *Replication) forget(ctx context.Context, files []string) error {
	if err := r.user.remove(files...); err != nil {
		return err
	}
	if err := syncDir(filepath.Join(r.cfg.DataDir, "pg_wal")); err != nil {
		return err
	}
	if r.data.postmaster() == 0 {
		return nil
	}
	r.cfg.Logger.Warn("restarting a standby that may target the timeline of an aborted promotion", "files", len(files))
	return r.shutDown(ctx, "it may target the timeline of an aborted promotion")
}

// shutDown stops the server with a fast shutdown, and kills it after exitTimeout. The error then
// wraps ErrNotRunning. If ctx ends first, as an election's does, the kill still follows.
func (r *Replication) shutDown(ctx context.Context, reason string) error {
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), r.exitTimeout+killTimeout)
	result := make(chan error, 1)
	go func() {
		defer cancel()
		switch pid, err := r.data.StopServer(stop, r.exitTimeout); {
		case err != nil:
			r.cfg.Logger.Warn("could not stop PostgreSQL", "error", err) // the caller may be gone
			result <- err
		case pid == 0:
			result <- ErrNotRunning
		default:
			result <- fmt.Errorf("%w: it was stopped, because %s", ErrNotRunning, reason)
		}
	}()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return fmt.Errorf("wait for the shutdown: %w", ctx.Err())
	}
}

// killTimeout is how long shutDown waits for killed processes to exit.
const killTimeout = 10 * time.Second

// unreachedHistories returns the history files above the standby's own timeline. Only a running,
// detached standby knows that timeline. For any other, it returns only the unused placeholders. So
// it does if the upstream stays the same, because the other files are that upstream's own.
func (r *Replication) unreachedHistories(ctx context.Context, next Upstream) ([]string, error) {
	all, err := r.data.historyFiles()
	if err != nil {
		return nil, err
	}
	last := r.followed.Load()
	if isNew := last == nil || *last != next; isNew && len(all) > 0 && r.settings.isApplied(detach) {
		if at, err := r.finalPosition(ctx); err == nil {
			return above(all, at.Timeline), nil
		}
	}
	for i, file := range slices.Backward(all) {
		text, err := r.user.ReadFile(file)
		if err != nil {
			return nil, fmt.Errorf("look for timelines: %w", err)
		}
		if !strings.HasSuffix(string(text), "\t"+skipped+"\n") {
			return all[i+1:], nil
		}
	}
	return all, nil
}

// historyFiles returns the paths of the history files, ordered by their timelines.
func (d *DataDir) historyFiles() ([]string, error) {
	all, err := filepath.Glob(filepath.Join(globQuote(d.cfg.DataDir), "pg_wal", "*.history"))
	if err != nil {
		return nil, fmt.Errorf("look for timelines: %w", err)
	}
	return all, nil
}

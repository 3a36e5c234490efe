package backup

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// pushTimeout limits the copy of one segment.
const pushTimeout = 2 * time.Minute

// archiver keeps WAL on every manager until the archive has it, and copies it there while this node
// is active. A new active node continues where the former one stopped, with the WAL that it
// received as a standby. Only the node that has opened a timeline to clients, or a successor,
// archives its segments, so no two nodes write different records under one name. Both may archive
// the same segment, so a successor must send the same bytes too.
type archiver struct {
	*runner

	kept   wal.LSN // what the slot was last told
	keptAt time.Time
	size   wal.LSN // of a segment
}

func (a *archiver) run(ctx context.Context) {
	for last := ""; wait.SleepOrWake(ctx, time.Minute, a.wake) == nil; {
		if problem := errorText(a.step(ctx)); problem != last && ctx.Err() == nil {
			a.host.Log.Info("the state of WAL archiving has changed", "error", problem)
			last = problem
		}
	}
}

func (a *archiver) step(ctx context.Context) (err error) {
	seen := a.seen.Load()
	try, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	db := a.pg.Monitor.Observe(try)
	switch {
	case db.State != pgrepl.StateUp || seen.at.IsZero():
		a.keptAt = time.Time{} // a clone or a rewind drops the slot
		return nil
	case seen.state.Since.IsZero():
		return a.pg.Backups.ReleaseWAL(try)
	}
	branch, epoch := backups.Branch{Timeline: db.Position.Timeline}, seen.view.Leader.Epoch
	if branch.History, err = a.pg.Data.History(try, branch.Timeline); err == nil {
		err = a.keep(try, branch, seen.state.Archive.End)
	}
	if !a.isActive(epoch) || db.Primary != cluster.Yes || seen.view.Leader.Timeline != branch.Timeline {
		return err
	}
	ctx, stop := a.untilElection(ctx, epoch)
	defer stop()
	if err == nil {
		err = a.archive(ctx, epoch, branch, db.Position.LSN)
	}
	if problem := errorText(err); problem != seen.state.Archive.Problem && ctx.Err() == nil {
		_ = a.publish(ctx, epoch, func(archive *backups.Archive) { archive.Problem = problem }) // or the next step does
	}
	return err
}

// untilElection returns a context that ends when a later epoch begins. A copy that is slow or hangs
// must not continue beside the successor's copy of the same segment.
func (a *archiver) untilElection(ctx context.Context, epoch cluster.Epoch) (context.Context, context.CancelFunc) {
	ctx, stop := context.WithCancel(ctx)
	go func() {
		defer stop()
		_ = wait.Until(ctx, tick/10, func() (bool, error) { return a.seen.Load().view.Leader.Epoch > epoch, nil })
	}()
	return ctx, stop
}

// keep moves the slot up to the end of the archive.
func (a *archiver) keep(ctx context.Context, branch backups.Branch, end wal.Position) error {
	from, known := branch.Shared(end)
	if !known {
		from = 0
	}
	if from == a.kept && time.Since(a.keptAt) < 10*time.Second {
		return nil
	}
	if err := a.pg.Backups.KeepWAL(ctx, from); err != nil {
		return err
	}
	a.kept, a.keptAt = from, time.Now()
	return nil
}

// isActive reports whether Consul has just shown this node as open to clients in an epoch.
func (a *archiver) isActive(epoch cluster.Epoch) bool {
	seen := a.seen.Load()
	active, ok := seen.view.Active()
	return ok && active.Name == a.self && seen.view.Leader.Epoch == epoch && time.Since(seen.at) < backups.HeartbeatEvery
}

// archive copies the complete segments that the archive lacks. It skips those that PostgreSQL has
// deleted or that are damaged, and records that gap. Each call copies a timeline's history before
// its first segment, because the repository may be a new one by now.
func (a *archiver) archive(ctx context.Context, epoch cluster.Epoch, branch backups.Branch, flushed wal.LSN) error {
	repo, err := Open(a.host)
	if err != nil {
		return err
	}
	from, err := a.resume(ctx, epoch, repo, branch, flushed)
	if err != nil {
		return err
	}
	push := func(file string) error {
		ctx, cancel := context.WithTimeout(ctx, pushTimeout)
		defer cancel()
		return repo.Database.Push(ctx, file)
	}
	skipped, cause, hasHistory := false, "", wal.Timeline(1) // the first timeline needs none
	for s := branch.SegmentAt(from, a.size); s.End().LSN <= flushed && a.isActive(epoch); s = branch.SegmentAt(s.End().LSN, a.size) {
		if _, err := os.Stat(a.pg.Backups.WALFile(s.Name())); errors.Is(err, fs.ErrNotExist) {
			skipped = true
			continue
		}
		if a.pg.Data.IsDamaged(s) {
			skipped, cause = true, ", because "+s.Name()+" is damaged on "+a.self
			continue
		}
		if s.Timeline != hasHistory {
			if err := push(a.pg.Backups.WALFile(s.Timeline.HistoryFile())); err != nil {
				return err
			}
			hasHistory = s.Timeline
		}
		if s.Timeline == branch.Timeline {
			err = push(a.pg.Backups.WALFile(s.Name()))
		} else {
			err = a.pg.Data.WithPrimaryCopy(s, push)
		}
		if err != nil {
			return err
		}
		if err := a.publish(ctx, epoch, func(archive *backups.Archive) {
			if archive.End, archive.Problem = s.End(), ""; skipped {
				archive.Gap = time.Now()
			}
		}); err != nil {
			return err
		}
		if skipped {
			a.journal(cluster.EventBackup, epoch, "the archive has a gap before WAL segment "+s.Name()+cause+"; later times need a new backup of the database", nil)
		}
		skipped, cause = false, ""
		if err := a.keep(ctx, branch, s.End()); err != nil {
			return err
		}
	}
	return nil
}

// resume returns the LSN up to which the archive has the WAL of this branch. It fails if the
// archive is ahead of the database: only complete segments are archived, so that WAL is not ours.
func (a *archiver) resume(ctx context.Context, epoch cluster.Epoch, repo *Repository, branch backups.Branch,
	flushed wal.LSN) (wal.LSN, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if a.size == 0 {
		control, err := a.pg.Data.ControlData(ctx)
		if err != nil {
			return 0, err
		}
		a.size = control.SegmentSize
	}
	state, err := registry.RetryRead(ctx, a.reg.Backups.Get) // a.seen may be older than the last publish
	if err != nil {
		return 0, err
	}
	end := state.Archive.End
	if from, known := branch.Shared(end); known {
		return from, backups.CheckArchiveEnd(from, flushed)
	}

	// Backups were just turned on, or a restore or a partition has abandoned the archive's
	// timeline.
	info, err := repo.Database.Info(ctx)
	if err != nil {
		return 0, err
	}
	archive, err := repo.Database.Segments(ctx, info, a.size)
	if err != nil {
		return 0, err
	}
	end = branch.SegmentAt(flushed, a.size).Begin()
	if own := branch.Own(archive); len(own) > 0 {
		end = own[len(own)-1].End()
	}
	if err := backups.CheckArchiveEnd(end.LSN, flushed); err != nil {
		return 0, err
	}
	return end.LSN, a.publish(ctx, epoch, func(archive *backups.Archive) { archive.End = end })
}

// publish changes the state of the archive in Consul, unless a later active node has done so.
func (a *archiver) publish(ctx context.Context, epoch cluster.Epoch, change func(*backups.Archive)) error {
	_, err := a.reg.Backups.Update(ctx, func(s *backups.State) {
		if s.Archive.Epoch <= epoch {
			s.Archive.Epoch = epoch
			change(&s.Archive)
		}
	})
	return err
}

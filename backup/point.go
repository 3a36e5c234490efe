package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// Point is one time in the past, with the backups that lead to it.
type Point struct {
	Contents      // without the backups of files that Branch has abandoned
	At            time.Time
	Base          backups.BaseBackup
	Before, After backups.FileBackup // either may have no ID
	Branch        backups.Branch     // that recovery follows
	Highest       wal.Timeline       // in the archive
	Foreign       []wal.Timeline     // that somebody else has archived
	Restored      time.Time          // when a restore last replaced the database of Branch, or zero
	Former        backups.FileBackup // the last one before Restored, even if abandoned; may have no ID

	repo    *Repository
	history string // the text of the branch's history file
}

// Find returns the point at a time. The zero time means the newest backup of files, which is the
// last time at which the database and the files are known to match. Find passes over the
// timelines that the cluster of reg has not opened. Without a cluster, reg is nil.
func (r *Repository) Find(ctx context.Context, at time.Time, reg *registry.Client) (p Point, err error) {
	if p.Contents, err = r.List(ctx); err != nil {
		return p, err
	}
	isLatest := at.IsZero()
	if isLatest {
		_, at = p.owner()
	}
	archive, err := r.Database.Segments(ctx, p.Database, 1) // the size does not matter for timelines
	if err != nil {
		return p, err
	}
	if p.Foreign, err = r.foreignTimelines(ctx, p.Database, reg); err != nil {
		return p, err
	}
	if len(archive) > 0 {
		p.Highest = archive[len(archive)-1].Timeline
	}
	archive = slices.DeleteFunc(archive, func(s backups.Segment) bool { return slices.Contains(p.Foreign, s.Timeline) })
	// A restore may have abandoned the timeline of that time since.
	for _, tl := range backups.LastTimelines(archive) {
		if p.Branch, p.history, err = r.Database.Branch(ctx, p.Database, tl); err != nil {
			return p, err
		}
		if p.Restored = backups.RestoredAt(p.history); !p.Restored.After(at) {
			break
		}
	}
	p.Former, _ = backups.Around(p.Files, p.Restored)
	if p.Files = backups.WithoutAbandoned(p.Files, p.Branch); isLatest {
		_, at = p.owner()
	}
	p.repo, p.At = r, at.Local()
	p.Before, p.After = backups.Around(backups.WithoutFuture(p.Files, time.Now()), at)
	p.Base, err = backups.BaseFor(p.Database.Backups, p.Branch, p.At)
	return p, err
}

// CheckOutsideRestore refuses a point that could have a restored database with the former files.
func (p Point) CheckOutsideRestore() error {
	return backups.CheckOutsideRestore(p.At, p.Restored, p.Former, p.Before, p.After)
}

// fetch writes the base backup into a new scratch directory.
func (p Point) fetch(ctx context.Context, pg *pgrepl.Server, dir string, progress func(string)) (*pgrepl.Scratch, error) {
	if major, err := pg.Setup.Major(ctx); err != nil || major != p.Database.Major {
		return nil, cmp.Or(err, fmt.Errorf("the backup needs PostgreSQL %d, and this host has %d", p.Database.Major, major))
	}
	scratch, err := pg.NewScratch(dir, p.Base.Size)
	if err != nil {
		return nil, err
	}
	if err := p.repo.Database.Restore(ctx, p.Base.ID, dir, progress); err != nil {
		scratch.Close()
		return nil, err
	}
	return scratch, nil
}

func (p Point) recovery(progress func(string)) pgrepl.Recovery {
	return pgrepl.Recovery{Command: pgbackrest.RestoreCommand, Env: p.repo.Database.Env(), Timeline: p.Branch.Timeline, History: p.history, Progress: progress}
}

// lastSegment returns the start of the last segment that the archive has of the point's branch.
func (p Point) lastSegment(ctx context.Context, scratch *pgrepl.Scratch) (wal.LSN, error) {
	control, err := scratch.Data.ControlData(ctx)
	if err != nil {
		return 0, err
	}
	archive, err := p.repo.Database.Segments(ctx, p.Database, control.SegmentSize)
	own := p.Branch.Own(archive)
	if err != nil || len(own) == 0 {
		return 0, cmp.Or(err, errors.New("the archive has no WAL"))
	}
	return own[len(own)-1].Start, nil
}

// RestoreDatabase creates the database of this point in dir, on a new timeline. The caller must
// close the result.
func (p Point) RestoreDatabase(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline, progress func(string)) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	scratch, err := p.fetch(ctx, pg, dir, progress)
	if err != nil {
		return nil, pgrepl.Recovered{}, err
	}
	var got pgrepl.Recovered
	last, err := p.lastSegment(ctx, scratch)
	if err == nil {
		got, err = scratch.RecoverTo(ctx, p.recovery(progress), p.At, last, next)
	}
	if err != nil {
		scratch.Close()
		return nil, got, err
	}
	if len(got.HalfDropped) > 0 {
		scratch.Close()
		return p.restoreBeforeDrop(ctx, pg, dir, next, got, progress)
	}
	return scratch, got, nil
}

// restoreBeforeDrop repeats a restore that has replayed a part of DROP DATABASE, and stops right
// after its last commit. A database stays half dropped only if the drop began before that commit.
func (p Point) restoreBeforeDrop(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline, first pgrepl.Recovered, progress func(string)) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	if first.LastXID == 0 && !first.LastCommit.IsZero() { // it may have been a rollback
		return nil, first, fmt.Errorf("recovery has replayed a part of DROP DATABASE %s, and cannot find the last commit before it; go back further with --at %s",
			first.HalfDropped[0], first.LastCommit.Add(-time.Microsecond).Local().Format(time.RFC3339Nano))
	}
	scratch, err := p.fetch(ctx, pg, dir, progress)
	if err != nil {
		return nil, first, err
	}
	got, err := scratch.RecoverToCommit(ctx, p.recovery(progress), first.LastXID, next)
	if err != nil {
		scratch.Close()
		return nil, first, err
	}
	first.End, first.HalfDropped = got.End, got.HalfDropped
	return scratch, first, nil
}

// RestoreStandby creates in dir a standby that has all but the end of the archive.
func (r *Repository) RestoreStandby(ctx context.Context, pg *pgrepl.Server, dir string, progress func(string)) error {
	p, err := r.Find(ctx, time.Now(), nil)
	if err != nil {
		return err
	}
	if two, err := r.TwoHistories(ctx, p.Database); err != nil || two != "" {
		return cmp.Or(err, errors.New(two+". Join without --from-backup"))
	}
	scratch, err := p.fetch(ctx, pg, dir, progress)
	if err != nil {
		return err
	}
	defer scratch.Close()
	last, err := p.lastSegment(ctx, scratch)
	if err != nil {
		return err
	}
	return scratch.RecoverAsStandby(ctx, p.recovery(progress), max(last, p.Base.Stop.LSN))
}

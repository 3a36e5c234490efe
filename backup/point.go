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
	Consistent    backups.FileBackup // the last one up to At that the archive reaches; may have no ID

	// Discarded has the timelines that promotions near At or after it have discarded.
	Discarded []backups.Discarded

	repo    *Repository
	history string      // the text of the branch's history file
	gap     backups.Gap // the first one after Base, as Find saw it; may be zero
}

// defaultSegmentSize is PostgreSQL's.
const defaultSegmentSize = 16 << 20

// Find returns the point at a time. The zero time means the newest backup of files, even if the
// archive does not reach it: an older one would drop files and archived commits. Find passes over
// the timelines that the cluster of reg has not opened. Without a cluster, reg is nil.
func (r *Repository) Find(ctx context.Context, at time.Time, reg *registry.Client) (Point, error) {
	return r.find(ctx, at, reg, true)
}

// findKept is like Find, but never follows a timeline that a promotion has discarded. It is for
// those who need the present database, whatever the repository's clock says.
func (r *Repository) findKept(ctx context.Context, at time.Time, reg *registry.Client) (Point, error) {
	return r.find(ctx, at, reg, false)
}

func (r *Repository) find(ctx context.Context, at time.Time, reg *registry.Client, withDiscarded bool) (p Point, err error) {
	if p.Contents, err = r.List(ctx); err != nil {
		return p, err
	}
	isLatest := at.IsZero()
	if isLatest {
		_, at = p.owner()
	}
	archive, err := r.Database.Segments(ctx, p.Database, cmp.Or(p.Database.SegmentSize, defaultSegmentSize))
	if err != nil {
		return p, err
	}
	if p.Foreign, err = r.foreignTimelines(ctx, p.Database, reg); err != nil {
		return p, err
	}
	taken, err := r.Database.Timelines(ctx, p.Database) // a history is archived before any segment
	if err != nil {
		return p, err
	}
	if len(archive) > 0 {
		taken = append(taken, archive[len(archive)-1].Timeline)
	}
	p.Highest = slices.Max(append(taken, 0))
	if err := backups.CheckHighestTimeline(p.Highest, p.Database.Backups); err != nil {
		return p, err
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
	if withDiscarded {
		if err := p.followDiscarded(ctx, r, at, archive); err != nil {
			return p, err
		}
	}
	if p.IsDiscarded() { // the promoted node's WAL does not continue this branch
		archive = slices.DeleteFunc(archive, func(s backups.Segment) bool { return s.Timeline > p.Branch.Timeline })
	}
	p.Former, _ = backups.Around(p.Files, p.Restored)
	if p.Files = backups.WithoutAbandoned(p.Files, p.Branch); isLatest {
		_, at = p.owner()
	}
	p.repo, p.At = r, at.Local()
	if p.Database.SegmentSize != 0 { // a wrong size would show false gaps
		p.Database.Backups = backups.MarkLackingWAL(p.Database.Backups, p.Branch, archive)
	}
	files := backups.MarkUnarchived(backups.WithoutFuture(p.Files, time.Now()), p.Database.Backups, archive)
	p.Before, p.After = backups.Around(files, at)
	p.Consistent = backups.LastConsistent(files, p.Database.Backups, p.Branch, at)
	p.Base, err = backups.BaseFor(p.Database.Backups, p.Branch, p.At)
	if n := len(p.Database.Backups); err != nil && isLatest && n > 0 && p.Database.Backups[n-1].Ended.After(at) {
		err = fmt.Errorf("%w. 'latest' is the newest backup of files; for the newest commits, use --at now", err)
	}
	if err == nil && p.Database.SegmentSize != 0 {
		p.Base = p.Branch.AvoidDamage(p.Base, p.Database.Backups, archive)
		p.Before.InGap = p.Branch.IsInGap(p.Before, p.Database.Backups, archive)
		p.After.InGap = p.Branch.IsInGap(p.After, p.Database.Backups, archive)
		p.gap, _ = p.gapIn(archive)
	}
	return p, err
}

// followDiscarded changes to the branch that was in use at a time, if a promotion has discarded it.
func (p *Point) followDiscarded(ctx context.Context, r *Repository, at time.Time, archive []backups.Segment) error {
	spans, err := r.Database.Spans(ctx, p.Database)
	if err != nil || len(p.Database.Backups) == 0 {
		return err
	}
	// Earlier backups of files may belong to another database.
	files := slices.DeleteFunc(slices.Clone(p.Files), func(f backups.FileBackup) bool { return f.At.Before(p.Database.Backups[0].Ended) })
	for {
		d := backups.FindDiscarded(p.Branch, at, archive, spans, files)
		if d.Timeline != 0 {
			p.Discarded = append(p.Discarded, d)
		}
		if !d.Followed {
			return nil
		}
		if p.Branch, p.history, err = r.Database.Branch(ctx, p.Database, d.Timeline); err != nil {
			return err
		}
	}
}

// IsDiscarded reports whether a promotion has discarded the end of the point's branch.
func (p Point) IsDiscarded() bool { return len(p.Discarded) > 0 && p.Discarded[0].Followed }

func (p Point) gapIn(archive []backups.Segment) (backups.Gap, bool) {
	return p.Branch.GapAfter(p.Base, p.Database.Backups, backups.WithoutFuture(p.Files, time.Now()), archive)
}

// CheckGap refuses a point if a backup of files shows that it lies in a gap of the archive. For
// other points, only recovery can tell.
func (p Point) CheckGap() error {
	if p.Before.InGap && !p.Before.At.Before(p.Base.Ended) {
		return p.lacksWAL(p.gap)
	}
	return nil
}

// lacksWAL is the refusal of a time that a gap hides.
func (p Point) lacksWAL(gap backups.Gap) error {
	advice := "an earlier time"
	if !gap.Until.IsZero() && gap.Until.Before(p.At) {
		advice += ", such as that of the last backup before the gap (--at " + gap.Until.Local().Format(time.RFC3339) + ")"
	}
	return fmt.Errorf("the archive lacks WAL segment %s, so that time cannot be restored. "+
		"Choose %s, or one after the next backup of the database; see 'understudy backup list'", gap.Missing.Name(), advice)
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
	if err := pg.RefuseTablespaces(dir); err != nil {
		return nil, err
	}
	scratch, err := pg.NewScratch(dir, p.Base.Size)
	if err != nil {
		return nil, err
	}
	if err := scratch.WatchSpace(ctx, func(ctx context.Context) error {
		return p.repo.Database.Restore(ctx, p.Base.ID, dir, progress)
	}); err != nil {
		scratch.Close()
		return nil, err
	}
	return scratch, nil
}

func (p Point) recovery(progress func(string)) pgrepl.Recovery {
	return pgrepl.Recovery{Command: pgbackrest.RestoreCommand, Env: p.repo.Database.Env(), Timeline: p.Branch.Timeline, History: p.history, Progress: progress}
}

// segments returns the archive, and its last segment of the point's branch.
func (p Point) segments(ctx context.Context, scratch *pgrepl.Scratch) (archive []backups.Segment, last backups.Segment, err error) {
	control, err := scratch.Data.ControlData(ctx)
	if err != nil {
		return nil, last, err
	}
	archive, err = p.repo.Database.Segments(ctx, p.Database, control.SegmentSize)
	own := p.Branch.Own(archive)
	if err != nil || len(own) == 0 {
		return nil, last, cmp.Or(err, errors.New("the archive has no WAL"))
	}
	return archive, own[len(own)-1], nil
}

// RestoreDatabase creates the database of this point in dir, on a new timeline. The caller must
// close the result.
func (p Point) RestoreDatabase(
	ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline, progress func(string),
) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	scratch, got, err := p.replay(ctx, pg, dir, next, 0, progress)
	if err == nil && p.isCutShort(got) {
		scratch.Close()
		if !p.At.Equal(p.Before.At) {
			return nil, got, p.wrongClock()
		}
		// Recovery cannot go by time again: it would restart before the same commit.
		scratch, got, err = p.replay(ctx, pg, dir, next, p.Before.Position.LSN, progress)
	}
	if err == nil && len(got.HalfDropped) > 0 {
		scratch.Close()
		return p.restoreBeforeDrop(ctx, pg, dir, next, got, progress)
	}
	return scratch, got, err
}

// replay fetches the base backup, and recovers it up to an LSN, or to the point's time if that is
// zero. It fails if recovery has entered a gap of the archive, or if that gap may hold commits from
// before the point's time.
func (p Point) replay(
	ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline, before wal.LSN, progress func(string),
) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	var got pgrepl.Recovered
	scratch, err := p.fetch(ctx, pg, dir, progress)
	if err != nil {
		return nil, got, err
	}
	archive, final, err := p.segments(ctx, scratch)
	last := final.Start
	gap, hasGap := p.gapIn(archive)
	if hasGap {
		last = gap.Last
	}
	if err == nil && before == 0 {
		got, err = scratch.RecoverTo(ctx, p.recovery(progress), p.At, last, next)
	} else if err == nil {
		got, err = scratch.RecoverBefore(ctx, p.recovery(progress), before, last, next)
	}
	if err == nil && hasGap && (got.End >= gap.End || got.OutOfWAL && !gap.WasIdleUntil(p.At, got.LastCommit)) {
		err = p.lacksWAL(gap)
	}
	if err == nil && got.OutOfWAL {
		err = p.checkLastSegment(ctx, p.Branch.SegmentAt(got.End, archive[0].Size), scratch, got.LastCommit)
	}
	if err != nil {
		scratch.Close()
		return nil, got, err
	}
	got.ArchiveEnd = final.End().LSN
	return scratch, got, nil
}

// checkLastSegment is for a recovery that has run out of WAL in segment s. PostgreSQL takes a
// damaged record for the end of the WAL, so commits from before the point's time may follow.
func (p Point) checkLastSegment(ctx context.Context, s backups.Segment, scratch *pgrepl.Scratch, lastCommit time.Time) error {
	reached := slices.MaxFunc([]time.Time{lastCommit, p.Base.Ended}, time.Time.Compare)
	if !reached.Before(p.At) {
		return nil
	}
	var damaged bool
	err := scratch.WatchSpace(ctx, func(ctx context.Context) (err error) { // a planted file may have any size
		damaged, err = p.repo.Database.IsDamaged(ctx, p.Database, s, scratch.DataDir)
		return err
	})
	if err != nil || !damaged {
		return err
	}
	return fmt.Errorf("WAL segment %s is damaged in the archive, so commits may be missing. To restore without them, use --at %s",
		s.Name(), reached.Local().Format(time.RFC3339Nano))
}

// isCutShort reports whether recovery has stopped at a commit that came before the backup of files,
// but is dated after the point's time. A backup from before Base may be that of another database.
func (p Point) isCutShort(got pgrepl.Recovered) bool {
	return !got.OutOfWAL && got.End < p.Before.Position.LSN &&
		!p.Before.At.Before(p.Base.Ended) && p.Branch.History.Contains(p.Branch.Timeline, p.Before.Position)
}

// wrongClock is the refusal of a time that is cut short. Either the commit or the backup of files
// has the wrong date. So only a consistent point has a known place in the WAL.
func (p Point) wrongClock() error {
	before := p.Before.At.Local().Format(time.RFC3339)
	advice := "--at " + before
	if p.After.ID != "" && !p.After.Unarchived && !p.After.InGap {
		advice += " or --at " + p.After.At.Local().Format(time.RFC3339)
	}
	return fmt.Errorf("a clock was wrong: a commit from before the backup of files of %s is dated after the requested time, "+
		"and recovery stops there. Use a consistent point: %s", before, advice)
}

// restoreBeforeDrop repeats a restore that has replayed a part of DROP DATABASE, and stops right
// after its last commit. A database stays half dropped only if the drop began before that commit.
func (p Point) restoreBeforeDrop(
	ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline, first pgrepl.Recovered, progress func(string),
) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	if first.LastXID == 0 && !first.LastCommit.IsZero() { // it may have been a rollback
		return nil, first, fmt.Errorf("recovery has replayed a part of DROP DATABASE %s, and cannot find the last commit before it; "+
			"go back further with --at %s",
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
	p, err := r.findKept(ctx, time.Now(), nil)
	if err != nil {
		return err
	}
	if two, err := r.TwoHistories(ctx, p.Database); err != nil || two != "" {
		return cmp.Or(err, errors.New(two+". Join without --from-backup"))
	}
	if p.gap != (backups.Gap{}) {
		return fmt.Errorf("the archive lacks WAL segment %s. Run 'understudy backup create' on a manager first, "+
			"or join without --from-backup", p.gap.Missing.Name())
	}
	scratch, err := p.fetch(ctx, pg, dir, progress)
	if err != nil {
		return err
	}
	defer scratch.Close()
	_, last, err := p.segments(ctx, scratch)
	if err != nil {
		return err
	}
	return scratch.RecoverAsStandby(ctx, p.recovery(progress), max(last.Start, p.Base.Stop.LSN))
}

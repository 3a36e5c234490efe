package backups

import (
	"cmp"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Gap is the first gap of the archive that recovery from a base backup meets.
type Gap struct {
	Missing Segment
	End     wal.LSN // of the branch's WAL before the gap; see FirstGap

	// Until is the time of the last backup whose position lies before the gap, or zero.
	Until time.Time
	// Last shows that the WAL before the gap is intact, if recovery reads a record from there on.
	Last wal.LSN
}

// GapAfter returns the first gap after a base backup. Backups of both kinds tell how long the
// database stayed before that gap.
func (b Branch) GapAfter(base BaseBackup, bases []BaseBackup, files []FileBackup, archive []Segment) (g Gap, found bool) {
	if g.Missing, g.End, found = b.FirstGap(archive, base.Start); !found {
		return g, false
	}
	all := slices.Clone(files)
	for _, other := range bases {
		all = append(all, FileBackup{At: other.Ended, Position: other.Stop})
	}
	slices.SortFunc(all, func(x, y FileBackup) int {
		return cmp.Or(x.At.Compare(y.At), cmp.Compare(y.Position.LSN, x.Position.LSN))
	})
	g.Last = g.Missing.Start - g.Missing.Size
	for _, f := range all {
		if f.At.Before(base.Ended) || !b.History.Contains(b.Timeline, f.Position) {
			continue
		}
		if f.Position.LSN > g.End {
			break
		}
		if g.Until = f.At; f.Position.LSN < g.Missing.Start { // otherwise no record follows it
			g.Last = max(g.Last, f.Position.LSN)
		}
	}
	return g, true
}

// LostSegment returns the first segment that the sorted archive lacks after the start of the
// branch's last base backup. The archiver had reached end before the archive was listed.
func (b Branch) LostSegment(bases []BaseBackup, archive []Segment, end wal.Position, size wal.LSN) (lost Segment, found bool) {
	var from wal.LSN
	for _, base := range bases {
		if b.History.Contains(b.Timeline, base.Stop) {
			from = max(from, base.Start)
		}
	}
	if from == 0 {
		return lost, false
	}
	if lsn, ok := b.Shared(end); ok { // so that missing segments at the end count too
		archive = append(slices.Clip(archive), b.SegmentAt(lsn, size))
	}
	lost, _, found = b.FirstGap(archive, from)
	return lost, found
}

// NoteGap records a gap that a listing of the archive has shown, and reports whether it is new.
// earlier is the state before that listing. A backup that is due, runs or has succeeded since may
// cover the gap.
func (s *State) NoteGap(earlier State, now time.Time) bool {
	run := s.Runs[Database]
	if run.Succeeded.Before(s.Since) || run.Succeeded.Before(s.Archive.Gap) || run.IsRunning(now) ||
		!run.Succeeded.Equal(earlier.Runs[Database].Succeeded) {
		return false
	}
	s.Archive.Gap = now
	return true
}

// WasIdleUntil reports whether a recovery that has run out of WAL at the gap has reached a time. A
// backup reads its position up to a second before its time. If the database committed in that
// second, more commits may lie in the gap.
func (g Gap) WasIdleUntil(at, lastCommit time.Time) bool {
	return !at.After(g.Until) && !lastCommit.After(g.Until.Add(-time.Second))
}

// IsInGap reports whether a gap separates a backup of files from the base backup before it.
func (b Branch) IsInGap(f FileBackup, bases []BaseBackup, archive []Segment) bool {
	base, err := BaseFor(bases, b, f.At)
	_, end, found := b.FirstGap(archive, base.Start)
	return err == nil && found && f.Position.LSN > end && b.History.Contains(b.Timeline, f.Position)
}

// AvoidDamage returns the newest backup without damaged pages whose WAL leads through base, or else
// base itself. Replay does not repeat the damage, which came from a disk.
func (b Branch) AvoidDamage(base BaseBackup, bases []BaseBackup, archive []Segment) BaseBackup {
	if !base.DamagedPages {
		return base
	}
	good, err := BaseFor(slices.DeleteFunc(slices.Clone(bases), func(x BaseBackup) bool { return x.DamagedPages }), b, base.Ended)
	if _, end, hasGap := b.FirstGap(archive, good.Start); err != nil || hasGap && end < base.Stop.LSN {
		return base
	}
	return good
}

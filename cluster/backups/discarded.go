package backups

import (
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Discarded is a timeline whose last archived WAL a promotion has left behind, as it concerns the
// restore of one time. That may be hours of commits after --allow-data-loss or a heal. After an
// ordinary failover it is at most a few that were never acknowledged.
type Discarded struct {
	Timeline wal.Timeline
	Until    time.Time // it was in use at least until then; zero if unknown

	Followed bool // it was in use at the restored time, so the restore follows it
	ByHeal   bool // a minority served at the same time, and its database was kept
	IsShared bool // a backup of files shows that the histories parted only after the restored time
}

// FindDiscarded returns the timeline that a branch has discarded since its last restore, and that
// may have been in use at a time. It returns the zero value if there is none. The archive and the
// backups of files are sorted.
//
// A timeline begins before its first segment is archived. So it is not enough that the next one
// shows no sign yet: the discarded one is followed only if it shows a sign at or after that time.
func FindDiscarded(b Branch, at time.Time, archive []Segment, spans map[wal.Timeline]Span, files []FileBackup) (found Discarded) {
	for i, last := range slices.Backward(archive) {
		tl := last.Timeline
		if tl > b.Timeline || i+1 < len(archive) && archive[i+1].Timeline == tl {
			continue
		}
		if IsRestoreBetween(tl, b.Timeline) {
			break
		}
		if !b.History.Contains(b.Timeline, last.End()) && !hasLaterTimeline(files, tl, at) {
			d := b.discarded(tl, at, spans[tl], files)
			if d.Followed {
				return d
			}
			if found.Timeline == 0 {
				found = d
			}
		}
		if !spans[tl].First.After(at) {
			break // it had replaced all lower ones by then
		}
	}
	return found
}

// hasLaterTimeline reports whether a backup of files has found a timeline after tl by a time.
func hasLaterTimeline(files []FileBackup, tl wal.Timeline, at time.Time) bool {
	return slices.ContainsFunc(files, func(f FileBackup) bool { return f.Position.Timeline > tl && !f.At.After(at) })
}

// discarded describes a timeline that the branch has discarded, for a time by which no later
// timeline is known to have begun.
func (b Branch) discarded(tl wal.Timeline, at time.Time, span Span, files []FileBackup) Discarded {
	d := Discarded{Timeline: tl, ByHeal: b.leftByMinority(tl)}
	if !span.First.After(at) { // otherwise the repository may be a copy with new times
		d.Until = span.Last.Add(time.Second) // the repository rounds down
	}
	for _, f := range files {
		switch p := f.Position; {
		case p.Timeline == 0 || p.Timeline > tl:
		case b.History.Contains(b.Timeline, p):
			d.IsShared = d.IsShared || !f.At.Before(at)
		case p.Timeline == tl && f.At.After(d.Until):
			d.Until = f.At
		}
	}
	if d.Until.Before(at) && !d.Until.IsZero() {
		d.IsShared = false // that backup is from a standby that was behind
	}
	d.Followed = !d.ByHeal && !d.Until.Before(at)
	return d
}

// leftByMinority reports whether a minority has opened the branch's first timeline after tl.
func (b Branch) leftByMinority(tl wal.Timeline) bool {
	var parent wal.Fork
	for _, fork := range b.History {
		switch {
		case fork.LSN == parent.LSN: // an empty placeholder, by which a minority skips to its timeline
		case fork.Timeline > tl:
			return cluster.IsMinorityTimeline(fork.Timeline, parent.Timeline)
		default:
			parent = fork
		}
	}
	return cluster.IsMinorityTimeline(b.Timeline, parent.Timeline)
}

// Warning says which of the two histories the restore of a time follows, or returns "".
func (d Discarded) Warning(at time.Time) string {
	switch {
	case d.Timeline == 0 || d.IsShared:
		return ""
	case d.Followed:
		return fmt.Sprintf("this restore follows timeline %d, which was in use at that time. A later promotion has discarded its end, "+
			"so you may get back commits and files that the cluster had lost", d.Timeline)
	case d.ByHeal:
		return fmt.Sprintf("that time may lie in a partition. This restore follows the minority's database, which the heal has kept. "+
			"It lacks the majority's commits during the partition, on timeline %d. The files may not match that database: "+
			"the majority's removals apply, and the minority's changes may be undone. Some of those files are not listed as in doubt", d.Timeline)
	}
	advice := "choose an earlier time, such as that of a backup of files from before the promotion"
	if !d.Until.IsZero() {
		advice = "use --at " + d.Until.In(at.Location()).Format(time.RFC3339)
	}
	return fmt.Sprintf("a promotion near that time has discarded the end of timeline %d. This restore follows the promoted node, "+
		"so it LACKS the discarded commits and their files. To get them instead, %s", d.Timeline, advice)
}

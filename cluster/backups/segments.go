package backups

import (
	"fmt"
	"math/bits"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// Segment is one file of WAL.
type Segment struct {
	Timeline wal.Timeline
	Start    wal.LSN
	Size     wal.LSN
}

// Name returns the name of the segment's file.
func (s Segment) Name() string {
	return fmt.Sprintf("%08X%08X%08X", uint32(s.Timeline), uint32(s.Start>>32), uint32(s.Start)/uint32(s.Size))
}

// Begin returns the position at which the segment begins.
func (s Segment) Begin() wal.Position { return wal.Position{Timeline: s.Timeline, LSN: s.Start} }

// End returns the position after the segment.
func (s Segment) End() wal.Position { return wal.Position{Timeline: s.Timeline, LSN: s.Start + s.Size} }

// ParseSegment is the inverse of Name.
func ParseSegment(name string, size wal.LSN) (Segment, error) {
	if len(name) == 24 {
		timeline, err1 := strconv.ParseUint(name[:8], 16, 32)
		number, err2 := strconv.ParseUint(name[8:], 16, 64)
		if err1 == nil && err2 == nil {
			return Segment{wal.Timeline(timeline), wal.LSN(number>>32<<32) + wal.LSN(uint32(number))*size, size}, nil
		}
	}
	return Segment{}, fmt.Errorf("%q is not the name of a WAL segment", name)
}

// SegmentSize returns the size of segments, given the name of the one that holds an LSN. It returns
// zero if the name does not tell, as for the first segment of every 4 GB.
func SegmentSize(name string, lsn wal.LSN) wal.LSN {
	s, _ := ParseSegment(name, 1)
	number, offset := uint32(s.Start), uint32(lsn)
	if number == 0 || offset < number {
		return 0
	}
	return 1 << (bits.Len32(offset/number) - 1) // it is a power of two
}

// Branch is a timeline with its ancestors.
type Branch struct {
	Timeline wal.Timeline
	History  wal.History
}

// SegmentAt returns the segment from which recovery reads an LSN. A promotion copies the start of
// its segment to the new timeline, so the latest timeline that begins in a segment has all of it.
func (b Branch) SegmentAt(lsn, size wal.LSN) Segment {
	s := Segment{b.Timeline, lsn - lsn%size, size}
	for _, fork := range slices.Backward(b.History) {
		if fork.LSN >= s.Start+size {
			s.Timeline = fork.Timeline
		}
	}
	return s
}

// Shared returns up to which LSN the WAL that ends at p belongs to this branch. ok is false if p is
// on a timeline that the branch does not know.
func (b Branch) Shared(p wal.Position) (lsn wal.LSN, ok bool) {
	for _, fork := range b.History {
		if fork.Timeline == p.Timeline {
			return min(p.LSN, fork.LSN), true
		}
	}
	return p.LSN, p.Timeline == b.Timeline
}

// Gaps returns the first segment of each run of segments that the archive lacks, from an LSN to the
// last segment of the branch that it has.
func (b Branch) Gaps(archive []Segment, from wal.LSN) (gaps []Segment) {
	next := from
	for _, s := range b.Own(archive) {
		if s.Start > next {
			gaps = append(gaps, b.SegmentAt(next, s.Size))
		}
		next = max(next, s.Start+s.Size)
	}
	return gaps
}

// FirstGap returns the first segment that the archive lacks from an LSN on, and the LSN at which
// the archived WAL of this branch ends there. In place of a missing segment, PostgreSQL reads that
// of an ancestor. Its WAL belongs to the branch only up to the fork.
func (b Branch) FirstGap(archive []Segment, from wal.LSN) (gap Segment, end wal.LSN, found bool) {
	gaps := b.Gaps(archive, from)
	if len(gaps) == 0 {
		return gap, 0, false
	}
	gap, end = gaps[0], gaps[0].Start
	for _, fork := range b.History {
		if slices.Contains(archive, Segment{fork.Timeline, gap.Start, gap.Size}) {
			end = max(end, fork.LSN)
		}
	}
	return gap, end, true
}

// Own returns the segments of a sorted archive that recovery to this branch reads.
func (b Branch) Own(archive []Segment) []Segment {
	return slices.DeleteFunc(slices.Clone(archive), func(s Segment) bool { return s != b.SegmentAt(s.Start, s.Size) })
}

// restoreStep separates the timelines of restores. The first restore continues on timeline 1000,
// the next one on 2000. So the number of a timeline shows which restores came before it, and no
// failover during a restore can take the restore's number.
const restoreStep = 1000

// TimelineForRestore returns the timeline for a restore, given the highest one that is in use.
func TimelineForRestore(highest wal.Timeline) wal.Timeline {
	const room = 100 // for failovers while the restore is prepared
	return ((highest+room)/restoreStep + 1) * restoreStep
}

// IsRestoreBetween reports whether the numbers of two timelines show a restore between them.
func IsRestoreBetween(a, b wal.Timeline) bool { return a/restoreStep != b/restoreStep }

// LastTimelines returns the last timeline that a sorted archive has before each restore, and after
// the last one. The newest comes first.
func LastTimelines(archive []Segment) (last []wal.Timeline) {
	for _, s := range slices.Backward(archive) {
		if len(last) == 0 || IsRestoreBetween(s.Timeline, last[len(last)-1]) {
			last = append(last, s.Timeline)
		}
	}
	return last
}

const restoredMark = "# restored by understudy at "

// RestoredComment is the line in a timeline's history that says when a restore took effect.
func RestoredComment(at time.Time) string { return restoredMark + at.UTC().Format(time.RFC3339Nano) }

// RestoredAt returns the time in the last RestoredComment of a history file, or the zero time.
func RestoredAt(history string) (at time.Time) {
	for line := range strings.Lines(history) {
		if text, ok := strings.CutPrefix(strings.TrimSpace(line), restoredMark); ok {
			at, _ = time.Parse(time.RFC3339Nano, text)
		}
	}
	return at
}

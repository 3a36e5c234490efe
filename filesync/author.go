package filesync

import (
	"time"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// downtime is what may have happened to a folder while nobody watched it. It is zero for all scans
// but the first of a session.
type downtime struct {
	origin   origin
	promoted bool      // the node became active, perhaps during the scan
	crashed  bool      // a change may be half-written
	end      time.Time // a file that was written later is not from a copy or a lost index
}

// termPhase says whether the application may have written on this node.
type termPhase uint8

const (
	termClosed   termPhase = iota
	termEnding             // the node no longer serves, but its last writes still count
	termMinority           // it serves a minority partition, so another node may serve too
	termServing            // the node is active
)

// authorOf decides who made the change that a scan has found.
func authorOf(f finding, phase termPhase, d downtime) replica.Author {
	// It takes both times: a copy gets a new ctime, and an mtime may lie in the future.
	recent := f.info.ModTime.After(d.end) && f.info.Changed.After(d.end)
	gone, present := f.stamp == 0, f.old.State == replica.Present
	sameData := present && f.old.SameData(f.content)
	shorter := present && f.content.Kind == replica.File && f.content.Size < f.old.Size
	overSuccessor, overdue := f.overSuccessor && phase != termServing, f.overdue && phase == termEnding
	switch {
	case phase == termClosed:
		return replica.Stranger
	case f.ignored: // a new ignore pattern deletes nothing
		return replica.Stranger
	case (overSuccessor || overdue) && (gone || sameData):
		return replica.Stranger // the version stays, because this may be its only copy
	case d.origin == currentCopy && (gone || sameData || shorter && !recent): // an incomplete copy
		return replica.Stranger
	case d.origin == oldCopy && f.old.State != replica.Absent && !recent:
		return replica.Stranger
	case d.origin == lostIndex && d.promoted && phase != termEnding && !recent:
		return replica.Stranger // the node had this file before its promotion, so it may be stale
	case overSuccessor:
		return replica.Latecomer
	case d.origin == oldCopy, d.promoted, d.crashed, overdue:
		return replica.Either
	}
	return replica.Application
}

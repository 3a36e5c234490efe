package cluster

import (
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// MinorityMode selects what a node does while it is cut off from the majority.
type MinorityMode string

// The minority modes: see the option minority_mode.
const (
	MinorityActive   MinorityMode = "active"
	MinorityReadOnly MinorityMode = "read-only"
	MinorityOff      MinorityMode = "off"
)

// MayServeMinority reports whether a member is allowed to accept writes while it is cut off.
func (v View) MayServeMinority(name string) bool {
	return v.Nodes[name].Kind == Manager && MinorityMode(v.Options(name).Get("minority_mode")) == MinorityActive
}

// HealMode selects which database is kept after a partition: see the option heal.
type HealMode string

// The heal modes.
const (
	HealMostRecent HealMode = "most-recent"
	HealMajority   HealMode = "majority"
)

// TimelineGap is the least number of timelines that a node skips when it serves a minority.
// PostgreSQL identifies a timeline only by its number, so the minority must avoid the numbers that
// the majority may use in the meantime.
const TimelineGap = 16

// Partition describes a minority that was cut off and had its own active node. Its writes are at
// risk until the partition heals.
type Partition struct {
	Active string       `json:"active"` // the node that served it
	Epoch  Epoch        `json:"epoch"`  // the cluster's epoch when the minority was cut off
	Fork   wal.Position `json:"fork"`   // where its WAL leaves the cluster's
	Since  time.Time    `json:"since"`  // about when it was cut off

	// ServedAt is about when it last had a primary, or zero if unknown. Outage spans all long
	// periods without one, from the start of the first to the end of the last.
	ServedAt time.Time `json:"served_at,omitzero"`
	Outage   Period    `json:"outage,omitzero"`
}

// Period is a span of wall-clock time.
type Period struct {
	From time.Time `json:"from"`
	To   time.Time `json:"to"`
}

// Overlap returns how much time two periods share.
func (p Period) Overlap(o Period) time.Duration {
	return max(0, min(p.To.Sub(p.From), p.To.Sub(o.From), o.To.Sub(p.From), o.To.Sub(o.From)))
}

// TimelinesToSkip returns how many timeline numbers a node skips when it promotes in a minority.
// The node is on timeline current, and used is the latest that it has created in a minority.
//
// Each manager owns one number in every block of TimelineGap*(managers+1) numbers. Two minorities
// therefore never create the same timeline, even if they start from different ones. A removed node
// keeps its numbers, because it may be serving a minority right now.
func (v View) TimelinesToSkip(node string, current, used wal.Timeline) int {
	managers := v.Managers()
	for name := range v.Removed {
		if !slices.Contains(managers, name) {
			managers = append(managers, name)
		}
	}
	slices.Sort(managers)
	block := wal.Timeline(TimelineGap * (len(managers) + 1))
	next := wal.Timeline(TimelineGap * (slices.Index(managers, node) + 1))
	if past := max(current+TimelineGap, used); next <= past {
		next += ((past-next)/block + 1) * block
	}
	return int(next - current - 1)
}

// IsMinorityTimeline reports whether TimelinesToSkip leads from a parent to a timeline like this.
func IsMinorityTimeline(tl, parent wal.Timeline) bool {
	return tl%TimelineGap == 0 && tl > parent+TimelineGap
}

// ServedBy returns the node that served the partition, or "" if s is nil.
func (s *Partition) ServedBy() string {
	if s == nil {
		return ""
	}
	return s.Active
}

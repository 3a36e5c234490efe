package cluster

import "time"

const (
	// maxAttempts is how many claims, rewinds and clones count as progress in one epoch. It allows
	// for a claim that is refused, a rewind that fails, and a clone.
	maxAttempts = 3
	// maxIdle is how long a standby may do nothing. It begins a clone after that time if it lacks
	// WAL.
	maxIdle = 30 * time.Second
	// maxSilence is how long an attempt may show no progress. Crash recovery, the decoding for
	// an export and the final fsync of a copy show none.
	maxSilence = 10 * time.Minute
)

// Progress tracks a standby that is trying to follow a new active node. In sync_mode strict, that
// node waits for it as long as it makes progress. Each method returns the next value.
type Progress struct {
	Epoch    Epoch     // of the active node
	Attempts int       // claims, rewinds and clones that the standby has begun in Epoch
	At       time.Time // of its last progress
}

// Observed starts over when the standby sees another node that has promoted.
func (p Progress) Observed(now time.Time, o Observation) Progress {
	if o.hasActivePeer() && o.View.Leader.Epoch != p.Epoch {
		return Progress{Epoch: o.View.Leader.Epoch, At: now}
	}
	return p
}

// Attempted records the start of a claim, a rewind or a clone.
func (p Progress) Attempted(now time.Time) Progress {
	p.Attempts++
	return p.Advanced(now)
}

// Advanced records that the standby has copied data or replayed WAL at the given time.
func (p Progress) Advanced(at time.Time) Progress {
	if at.After(p.At) {
		p.At = at
	}
	return p
}

// Continues reports whether the standby is still worth waiting for. attempting is true while a
// claim, a rewind or a clone runs. options are those of the standby.
func (p Progress) Continues(now time.Time, attempting bool, options Options) bool {
	limit := maxIdle
	if attempting {
		limit = maxSilence
	}
	return p.Epoch > 0 && p.Attempts <= maxAttempts && now.Sub(p.At) < options.Stretch(limit)
}

package health

import "math/bits"

// A daemon keeps crashing if it was restarted in crashPeriods of the last recentPeriods. So one
// burst of restarts does not count.
const (
	recentPeriods = 10
	crashPeriods  = 4
)

// Restarts is the recent history of one daemon's automatic restarts. The zero value has none.
type Restarts struct {
	count  int  // the last count that was read
	known  bool // a count was read
	recent uint // a bit for each period with a restart, the newest lowest
}

// Next returns the history after one more period. count is systemd's count of restarts at its end,
// and known is false if that could not be read. The first count only sets the starting point.
func (r Restarts) Next(count int, known bool) Restarts {
	r.recent = r.recent << 1 % (1 << recentPeriods)
	if !known {
		return r
	}
	if r.known && count > r.count {
		r.recent |= 1
	}
	r.count, r.known = count, true
	return r
}

// KeepsCrashing reports whether the restarts deserve an alarm.
func (r Restarts) KeepsCrashing() bool { return bits.OnesCount(r.recent) >= crashPeriods }

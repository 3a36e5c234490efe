package election

import "time"

// Failback decides when the preferred primary becomes active again. It backs off exponentially, so
// that an unstable node does not cause repeated hand-overs. The zero value is ready to use, and
// each method returns the next value.
type Failback struct {
	ReadySince   time.Time // since when it has been able to take over; zero if it is not
	ElectedSince time.Time // since when it has been the elected node; zero if it is not
	Failures     int       // short terms and failed hand-overs in a row
}

const (
	// stableFactor times the base delay is how long a term must last to reset the back-off.
	stableFactor = 10
	// maxDoubling bounds the back-off at 64 times the base delay.
	maxDoubling = 6
)

// Next records one observation of the preferred primary: whether it is the elected node, and
// whether it is ready to take over. A hand-over is due once it has been ready for Wait(delay)
// without a break. A term shorter than ten times delay counts as a failure, and a longer one
// resets the count.
func (f Failback) Next(now time.Time, elected, ready bool, delay time.Duration) (next Failback, due bool) {
	switch {
	case elected && f.ElectedSince.IsZero():
		f.ElectedSince = now
	case !elected && !f.ElectedSince.IsZero():
		if now.Sub(f.ElectedSince) < stableFactor*delay {
			f.Failures++
		} else {
			f.Failures = 0
		}
		f.ElectedSince = time.Time{}
	}
	if elected || !ready {
		f.ReadySince = time.Time{}
		return f, false
	}
	if f.ReadySince.IsZero() {
		f.ReadySince = now
	}
	return f, now.Sub(f.ReadySince) >= f.Wait(delay)
}

// Wait returns how long the preferred primary must be ready: delay, doubled for each failure.
func (f Failback) Wait(delay time.Duration) time.Duration {
	return delay << min(f.Failures, maxDoubling)
}

// Elected records that the preferred primary has just been elected. Next alone would miss a term
// that ends before the next observation.
func (f Failback) Elected(now time.Time) Failback {
	f.ReadySince, f.ElectedSince = time.Time{}, now
	return f
}

// Failed records a failed hand-over.
func (f Failback) Failed() Failback {
	f.ReadySince = time.Time{}
	f.Failures++
	return f
}

package monitor

import (
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// lagClock tells how long ago the active node wrote the first WAL that a standby lacks. The time of
// the last replayed commit would not do: it ages while the database is idle.
type lagClock struct{ ends []walEnd } // oldest first

type walEnd struct {
	at  time.Time
	lsn wal.LSN
}

// observe notes the active node's position, and returns the age of each standby's lag. It is exact
// to one poll.
func (c *lagClock) observe(s health.Snapshot) map[string]time.Duration {
	const most = 2000
	end := s.Node(s.Active()).Report.Position.LSN
	if last := len(c.ends) - 1; end > 0 && last >= 0 && end < c.ends[last].lsn {
		c.ends = nil // another history
	}
	if last := len(c.ends) - 1; end > 0 && (last < 0 || end > c.ends[last].lsn) {
		c.ends = append(c.ends[max(0, len(c.ends)-most):], walEnd{s.At, end})
	}
	ages := map[string]time.Duration{}
	for _, n := range s.Nodes {
		if lag, known := s.Lag(n); known {
			ages[n.Name] = 0
			if i := slices.IndexFunc(c.ends, func(e walEnd) bool { return int64(e.lsn) > int64(end)-lag }); i >= 0 {
				ages[n.Name] = s.At.Sub(c.ends[i].at)
			}
		}
	}
	return ages
}

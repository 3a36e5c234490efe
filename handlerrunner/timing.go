package handlerrunner

import (
	"time"
)

// Times that several parts share.
const (
	// tick is how often the driver observes when nothing wakes it.
	tick = 500 * time.Millisecond
	// watchPeriod is how often watchFaults observes, and watchCompatibility looks for PostgreSQL. It
	// differs from tick, so that the simulator's order never depends on chance.
	watchPeriod = tick - 13*time.Millisecond - time.Nanosecond
	// walPoll is how often a WAL position is polled while writes wait for it.
	walPoll = 2 * time.Millisecond
	// retryAfter is the pause before a failed election, promotion or request is repeated.
	retryAfter = 200 * time.Millisecond

	observeTimeout = time.Second      // one observation of PostgreSQL or of a peer
	requestTimeout = 2 * time.Second  // one request to a peer or to Consul
	actionTimeout  = 20 * time.Second // one action of the driver
	// stopTimeout bounds a fast shutdown of PostgreSQL. Killing it afterwards loses no
	// acknowledged commit, except in sync_mode async; see handOver.waitForLastCommits.
	stopTimeout = 3 * time.Second
)

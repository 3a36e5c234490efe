package cluster

import "errors"

// Errors of the leader lock that the driver tells apart.
var (
	// ErrCheckFailing means that one of SessionChecks is failing or not registered yet.
	ErrCheckFailing = errors.New("a health check fails")
	// ErrSessionGone means that the session has ended, which released the lock.
	ErrSessionGone = errors.New("the session of the leader lock has ended")
)

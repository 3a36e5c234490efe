package cluster

import (
	"time"
)

// Lease is the active node's lease, as job-runner needs it. The zero value means that the node is
// not the active node of the majority.
type Lease struct {
	Epoch Epoch         `json:"epoch"`
	Left  time.Duration `json:"left_ns"`
	// Longest is how long the lease of an earlier active node can outlast its lock.
	Longest time.Duration `json:"longest_ns"`
}

// JobsReport is the file jobs.json in the run directory.
type JobsReport struct {
	At       time.Time    `json:"at"`
	Declared string       `json:"declared,omitempty"` // a checksum of jobs: in understudy.yaml; empty without jobs
	Problem  string       `json:"problem,omitempty"`  // why jobs do not run
	Jobs     []JobSummary `json:"jobs,omitempty"`     // only on the active node; sorted by name
}

// JobSummary describes all jobs with one name.
type JobSummary struct {
	Name     string    `json:"name"`
	Where    string    `json:"where"` // empty if the active node does not declare the job
	Schedule string    `json:"schedule,omitempty"`
	Next     time.Time `json:"next,omitzero"`

	Running int `json:"running"`
	Waiting int `json:"waiting"`
	Failed  int `json:"failed"` // in the last 24 hours

	LastFailure time.Time `json:"last_failure,omitzero"` // in the last 24 hours
	LastSuccess time.Time `json:"last_success,omitzero"`
}

// IsFailing reports whether a failure deserves an alarm. A success ends the alarm, but only when it
// has lasted long enough to be sent.
func (s JobSummary) IsFailing(now time.Time) bool {
	return s.LastFailure.After(s.LastSuccess) || now.Sub(s.LastFailure) < time.Minute
}

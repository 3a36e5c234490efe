// Package cluster defines understudy's shared types and, with its sub-packages, makes the main
// decisions about failover, alarms, backups and jobs. Those about files are in filesync/replica,
// and those about health checks in checkrunner.
//
// The package is pure: it has no I/O, clock, goroutine or logger. The daemons observe, call a
// function here, and act on the result. Each decision carries its reason, in the words that logs,
// status output and tests use. "Unknown" is a value of every observation (see [Tri]). It is never
// treated as false, and it leads to the safe action.
//
// # Where to start
//
//   - view.go: [View], the cluster's state in Consul.
//   - states.go and decide.go: the state machine of one node, and [Decide], which applies it.
//   - election/: chooses the next active node, also during and after a network partition.
//   - quorum/: changes the synchronous standbys safely.
//   - connectivity/: finds out whether a node is cut off.
//   - wal/: positions and timelines in PostgreSQL's write-ahead log.
//   - history/: turns events into one record for each failover.
//   - health/ and alert/: what raises an alarm, and when an alert is sent.
//   - backups/: when a backup is due, and what can be restored.
//   - jobs/: when and where a job runs, and whether it runs again.
//
// # Terms
//
// The active node accepts writes; its database is the primary. The elected node has won the latest
// election, and becomes active by taking the leader lock in Consul. Its lease is the time for which
// it can rely on that lock. Each election starts a new epoch. A node that answers an election makes
// a promise: it accepts no more WAL from earlier epochs. The sync set lists the standbys that may
// hold acknowledged commits, so an election knows whose answers it needs.
package cluster

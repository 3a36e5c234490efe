// Package checkrunner runs the health checks of one node, and posts the results to TTL checks in
// the local Consul agent.
//
// Each check has its own loop, so a check that hangs does not delay the others. A loop measures
// (measure.go), and pure functions decide whether to pass the check, fail it, or let its TTL run
// (judge.go).
//
// To add a check, declare it with its TTL in cluster.Checks, and add its function to measurements.
package checkrunner

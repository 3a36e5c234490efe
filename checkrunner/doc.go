// Package checkrunner runs the health checks of one node, and posts the results to TTL checks in
// the local Consul agent.
//
// Each check has its own loop, so a check that hangs does not delay the others. A loop measures
// (measure.go), and pure functions decide whether to pass the check, fail it, or let its TTL run
// (judge.go).
//
// The operator's application checks have loops of their own (application.go, appjudge.go). Their
// results count in the services check, and go to handler-runner in a file.
//
// To add a check, follow "Add a health check" in CONTRIBUTING.md.
package checkrunner

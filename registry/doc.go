// Package registry stores the cluster's shared state in Consul. It is the only package that imports
// Consul's client.
//
// The state is read consistently, and every decision is written by compare-and-set or under a
// session. A write that returns an error may still have been applied, so read again before you
// decide. An empty store is reported as empty; the caller decides whether the cluster is new or has
// lost its state.
//
// docs/reference/paths.md lists the keys. Watch covers only the prefix understudy/, so events and
// tokens do not wake the daemons.
package registry

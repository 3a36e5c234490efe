// Package registry stores the cluster's shared state in Consul. It is the only package that imports
// Consul's client.
//
// The state is read consistently, and every decision is written by compare-and-set or under a
// session. A write that returns an error may still have been applied, so read again before you
// decide. An empty store is reported as empty; the caller decides whether the cluster is new or has
// lost its state.
//
// The keys are:
//
//	understudy/cluster       cluster.Info
//	understudy/nodes/NAME    cluster.Node
//	understudy/elected       cluster.Assignment
//	understudy/leader        cluster.Leader, held by a session
//	understudy/sync          cluster.SyncSet
//	understudy/removed/NAME  cluster.Tombstone
//	understudy-events/ID     Event
//	understudy-tokens/ID     Token
//
// Watch covers only the prefix understudy/, so events and tokens do not wake the daemons.
package registry

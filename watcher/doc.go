// Package watcher finds out whether one node is connected to the majority. It also keeps Consul's
// Raft leader off the active node, rejoins voters that Consul's gossip has lost, and removes the
// vote that an interrupted removal has left.
//
// It asks the local Consul agent for its leader, and probes every other voter directly.
// connectivity.Judgement turns the results into a verdict, which the node's other daemons read from
// a file.
package watcher

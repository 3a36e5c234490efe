// Package filesync keeps the folders of all members equal. Only it and its subpackages import
// Syncthing, for the Block Exchange Protocol, version vectors, block hashes and ignore patterns.
// Package replica decides what happens to each file; this package observes and acts.
//
// The way of a file:
//
//	watch.go    the kernel reports a change
//	scan.go     the file is hashed (hash.go), made durable and entered in the index (index.go)
//	link.go     the entry is announced to every peer (network.go, wire.go)
//	pull.go     a peer asks package replica what to do
//	install.go  it fetches the file, keeps the previous version and renames the new one into place
//	wait.go     the peer announces the entry back, which proves that it has the file
//
// A removal takes the same way. replica/removals.go decides whether it may be announced, and
// replica/order.go when a peer may apply it. unread.go delays it until a renamed file is hashed.
//
// Whether a change counts depends on who made it, and on which disk:
//
//	author.go   decides whether the application made a change; terms.go knows when it could write
//	marker.go   notices a missing disk or an old copy; oldcopy.go follows such a copy's catch-up
//	disks.go    keeps the index of a replaced disk; strays.go lists the files on a wrong disk
//
// The parts of the daemon:
//
//	engine.go    the Engine and its options.go; follow.go feeds it the views from Consul
//	folder.go    one folder; session.go works on it until it fails; queue.go has the names to scan
//	role.go      which node is active, and which was
//	report.go    what the other daemons learn; events.go what goes into the cluster's history
//	operator.go  the operator's commands; drain.go and supersede.go serve a stop and a restore
//	tls.go       who may connect; frames.go refuses messages that would crash the decoder
//	state.go     writes the daemon's own state without following links
//
// The special cases:
//
//	owners.go    owners and groups; top.go the owner and the mode of the folder itself
//	displace.go  the application saves a file just when it is replaced
//	minority.go  a minority overwrites files, and may lose the heal
//	pending.go   a standby crashes between a rename and the save of its index
//	remnants.go  a directory that holds only ignored names
//	nested.go    an operator lists a parent in place of a folder
//	silent.go    warns of writes without an event; unlinked.go of writes to a replaced file
//	mounted.go   warns of a container's mount of a replaced file
//	damage.go    warns of a block that has changed on the disk by itself
//
// All managers are connected to each other all the time. A change of the active node therefore
// needs no scan and no new connection. docs/guides/files.md describes the behavior for operators.
package filesync

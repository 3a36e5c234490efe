// Package configsync makes files under /etc follow the active node's.
//
// Store is the privileged part. It reads and replaces the paths of this host's understudy.yaml, and
// no others. It runs in config-helper, which has no network, and it checks whatever it is given.
//
// Syncer runs in handler-runner, without privileges. It fetches revisions from other managers,
// passes them to the Store, and reloads or restarts units.
//
// cluster.DecideConfig chooses what happens to a path.
package configsync

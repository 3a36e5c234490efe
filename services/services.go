// Package services starts, stops and observes the units of one node. Systemd does this on a host,
// and Exec in dev mode. Both have the same methods and the same contract.
package services

import (
	"errors"
	"path"
	"strings"
	"time"

	"github.com/coreos/go-systemd/v22/unit"

	"github.com/understudy-ha/understudy/cluster"
)

// State is a snapshot of a unit's state.
type State struct {
	Active  cluster.Tri `json:"active"`   // Yes only while its main process runs and is ready
	Sub     string      `json:"sub"`      // systemd's SubState; see the Sub constants
	MainPID int         `json:"main_pid"` // 0 if there is no main process
	Since   time.Time   `json:"since"`    // when the unit entered Sub, or started a daemon that has exited; zero if it never ran
	Queued  bool        `json:"queued"`   // a job waits, such as a start that is ordered after another

	// Restarts counts the automatic restarts. A start by hand may reset it.
	Restarts int `json:"restarts"`

	// Leftovers is true for a dead unit that still has processes. KillMode=process or none, and
	// SendSIGKILL=no, allow that.
	Leftovers bool `json:"leftovers,omitempty"`
}

// Owns reports whether a living process belongs to the unit. That is unknown for any but the main
// process, unless the unit has no processes at all.
func (s State) Owns(pid int) cluster.Tri {
	switch {
	case s.MainPID == pid:
		return cluster.Yes
	case s.MainPID == 0 && (s.Sub == SubDead || s.Sub == SubFailed || s.Sub == SubAutoRestart):
		return cluster.No
	}
	return cluster.Unknown
}

// Dead reports whether the unit has stopped or failed, and waits for no automatic restart.
func (s State) Dead() bool { return s.Sub == SubDead || s.Sub == SubFailed }

// Busy reports whether the unit has a job, or is deactivating. It deactivates without a job when
// its main process has exited and left children.
func (s State) Busy() bool {
	return s.Queued || strings.HasPrefix(s.Sub, "stop") || strings.HasPrefix(s.Sub, "final-")
}

// Definition is what a unit's files say.
type Definition struct {
	Name string `json:"name,omitempty"` // the real name, also if the caller gave an alias; may be empty

	Enabled bool     `json:"enabled"`       // it starts when the host boots
	Command []string `json:"command"`       // of its main process; empty unless it is a service
	Dir     string   `json:"dir,omitempty"` // its working directory; may be empty

	Masked bool `json:"masked,omitempty"` // systemd refuses to start it

	After []string `json:"after,omitempty"` // the units that it starts after, and stops before
	Parts []string `json:"parts,omitempty"` // the loaded units that its stop stops too
	Wants []string `json:"wants,omitempty"` // the units that its start starts too
	Needs []string `json:"needs,omitempty"` // those of Wants without which it does not start

	// Starters has the loaded units that start it: with their own start, or as its socket, timer
	// or path.
	Starters []string `json:"starters,omitempty"`

	// Leaves has the units that this timer, socket, path or target starts, and that its stop leaves
	// running. Those of a target lack what it only waits for, such as mounts and other targets.
	Leaves     []string `json:"leaves,omitempty"`
	Persistent bool     `json:"persistent,omitempty"` // a timer that makes up for missed runs
}

// The values of State.Sub that we use. systemd has more.
const (
	SubDead        = "dead"         // never started, stopped, or exited cleanly
	SubStartPre    = "start-pre"    // the commands before the main one run
	SubRunning     = "running"      // the main process runs
	SubStop        = "stop-sigterm" // its processes are ending
	SubAutoRestart = "auto-restart" // dead, and restarts after a delay
	SubFailed      = "failed"
)

// ShutdownTarget is the unit that has a queued job while the host shuts down.
const ShutdownTarget = "shutdown.target"

// ErrUnknownUnit means that systemd or the node's init does not know a unit.
var ErrUnknownUnit = errors.New("no such unit")

// ErrFailed means that a unit failed to start, or did not stop in time.
var ErrFailed = errors.New("unit failed")

// ErrUnreachable means that systemd or the node's init did not answer. The unit's state is unknown.
var ErrUnreachable = errors.New("unit manager does not answer")

// MountUnits returns the names of the mount units that may hold a directory, apart from the root's.
// They need not exist, and need no quotes in a unit file.
func MountUnits(dir string) (names []string) {
	for dir = path.Join("/", dir); dir != "/"; dir = path.Dir(dir) {
		names = append(names, unit.UnitNamePathEscape(dir)+".mount")
	}
	return names
}

// Quote quotes one word for a unit file. It returns a word without special characters unchanged.
func Quote(word string) string {
	escaped := strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`, "\t", `\t`, "%", "%%", "$", "$$").Replace(word)
	if escaped == "" || strings.ContainsAny(word, " \t\n'\"\\;") {
		return `"` + escaped + `"`
	}
	return escaped
}

// Package procs is the init of a dev node. It runs a plain list of programs, restarts them after a
// second, and serves the calls of services.Exec. It reads no unit files.
//
// The list is a folder with up to three files for each unit:
//
//	NAME.json      its Spec, which is read at every start
//	NAME.override  optional; JSON that replaces fields of the Spec, and adds to its Env
//	NAME.enabled   optional and empty; the unit starts when the node boots
package procs

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Spec says how to run one unit. Only Command is required.
type Spec struct {
	Command []string            `json:"command,omitempty"`
	Env     map[string]string   `json:"env,omitempty"`
	User    *syscall.Credential `json:"user,omitempty"` // nil: the user of the init

	// A start does nothing if the file IfExists is missing, or if the file UnlessExists is there.
	IfExists     string `json:"if_exists,omitempty"`
	UnlessExists string `json:"unless_exists,omitempty"`

	Require [][]string `json:"require,omitempty"` // commands that must succeed before each start
	Before  []string   `json:"before,omitempty"`  // runs after Require, and may fail
	After   []string   `json:"after,omitempty"`   // runs after each exit, and may fail

	// Early units start before the others, and stop after them.
	Early bool `json:"early,omitempty"`
	// A unit restarts after a failure. With RestartAlways it also restarts after exit code 0.
	RestartAlways bool           `json:"restart_always,omitempty"`
	RestartDelay  time.Duration  `json:"restart_delay,omitempty"` // 0: one second
	StopSignal    syscall.Signal `json:"stop_signal,omitempty"`   // 0: SIGTERM
	StopTimeout   time.Duration  `json:"stop_timeout,omitempty"`  // until SIGKILL; 0: five seconds
}

// List is the folder with the units of one node. Its methods work without a running init.
type List string

func (l List) file(unit, suffix string) string {
	return filepath.Join(string(l), strings.TrimSuffix(filepath.Base(unit), ".service")+suffix)
}

// Add adds a unit, or replaces its Spec.
func (l List) Add(unit string, s Spec) error {
	return statefile.WriteMode(l.file(unit, ".json"), s, 0o644)
}

// Override changes the fields that are set in s, from the unit's next start on. It may be called
// before Add. Deleting the returned file undoes it.
func (l List) Override(unit string, s Spec) (file string, err error) {
	file = l.file(unit, ".override")
	return file, statefile.WriteMode(file, s, 0o644)
}

// Enable makes a unit start at boot.
func (l List) Enable(unit string) error { return os.WriteFile(l.file(unit, ".enabled"), nil, 0o644) }

// Load returns the Spec of a unit, with its override applied.
func (l List) Load(unit string) (Spec, error) {
	s := Spec{RestartDelay: time.Second, StopSignal: syscall.SIGTERM, StopTimeout: 5 * time.Second}
	for _, file := range []string{l.file(unit, ".json"), l.file(unit, ".override")} {
		text, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(text, &s)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return s, fmt.Errorf("read %s: %w", file, err)
		}
	}
	if len(s.Command) == 0 {
		return s, fmt.Errorf("%s names no command", l.file(unit, ".json"))
	}
	return s, nil
}

// names returns the full names of all units.
func (l List) names() (names []string) {
	entries, _ := os.ReadDir(string(l))
	for _, e := range entries {
		if name, ok := strings.CutSuffix(e.Name(), ".json"); ok {
			names = append(names, cluster.UnitName(name))
		}
	}
	return names
}

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

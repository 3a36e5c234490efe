package cluster

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// Event is one entry of the cluster's history.
type Event struct {
	ID      string          `json:"id"` // sorts by time; identifies duplicates
	At      time.Time       `json:"at"` // wall clock of Node
	Node    string          `json:"node"`
	Epoch   Epoch           `json:"epoch"`
	Kind    string          `json:"kind"`
	Message string          `json:"message"`
	By      string          `json:"by,omitempty"`   // the person who caused it, and from where
	Data    json.RawMessage `json:"data,omitempty"` // depends on Kind
}

// The kinds of events. Each comment gives the type of Data first.
const (
	EventState       = "state"       // StateChange
	EventLost        = "lost"        // Loss: a node saw that the lock is free
	EventElected     = "elected"     // Election
	EventCatchUp     = "catch-up"    // none: a candidate fetched the WAL that it lacked
	EventLock        = "lock"        // none
	EventPromoted    = "promoted"    // Position: where the new timeline begins
	EventWritable    = "writable"    // Quorum: who confirms commits
	EventFollowing   = "following"   // Position: a standby streams from the active node
	EventHandOver    = "handover"    // HandOver
	EventFailback    = "failback"    // none
	EventRewind      = "rewind"      // none
	EventClone       = "clone"       // none
	EventVerdict     = "verdict"     // VerdictReport: a node is cut off, or no longer
	EventMinority    = "minority"    // VerdictReport: a node serves a minority
	EventHeal        = "heal"        // which database is kept after a partition
	EventDivergence  = "divergence"  // summary of an export; none if it has failed
	EventFiles       = "files"       // none: merges, conflicts, held removals, lagging standbys
	EventConfig      = "config"      // none: a revision was recorded or installed, or cannot be
	EventCollation   = "collation"   // none: a node's collations or extensions differ, or match again
	EventCheck       = "check"       // AppCheck: an application check fails, or passes again
	EventMaintenance = "maintenance" // none
	EventAddress     = "address"     // AddressReport
	EventPause       = "pause"       // none
	EventResume      = "resume"      // none
	EventOptions     = "options"     // []OptionChange
	EventJoined      = "joined"      // Node
	EventCertificate = "certificate" // description of a node's new certificate
	EventRemoved     = "removed"     // none
	EventAlarm       = "alarm"       // health.Alarm
	EventCleared     = "cleared"     // health.Alarm
	EventSettings    = "settings"    // []OptionChange, of PostgreSQL
	EventBackup      = "backup"      // none: a backup or a drill has ended, or an operator has changed the backups
	EventRestore     = "restore"     // none: a restore has begun or ended
	EventJob         = "job"         // none: a job has failed, was canceled, or has skipped a run
	EventUser        = "user"        // none: a user of the dashboard was set or removed
)

// StateChange is the Data of EventState.
type StateChange struct {
	From   State  `json:"from"`
	To     State  `json:"to"`
	Detail string `json:"detail,omitempty"` // what was observed; see Decision
}

// Loss is the Data of EventLost.
type Loss struct {
	Node string    `json:"node"` // the node that held the lock
	Seen time.Time `json:"seen"` // when the lock was seen to be free
	Why  string    `json:"why"`
}

// HandOver is the Data of EventHandOver.
type HandOver struct {
	To  string `json:"to,omitempty"` // empty: the best standby
	Why string `json:"why"`

	Manual bool `json:"manual,omitempty"` // an operator's command asked for it
}

// OptionChange is one option that an operator has changed.
type OptionChange struct {
	Node string `json:"node,omitempty"` // empty for a cluster option
	Name string `json:"name"`
	Old  string `json:"old"` // empty if the option was not set
	New  string `json:"new"`
}

func (c OptionChange) String() string {
	where := ""
	if c.Node != "" {
		where = " of " + c.Node
	}
	return fmt.Sprintf("%s%s: %s -> %s", c.Name, where, cmp.Or(c.Old, "default"), cmp.Or(c.New, "default"))
}

// DiffOptions returns the options or settings that differ between before and after, sorted by
// name. node is empty for those of the cluster.
func DiffOptions[M Options | PostgresSettings](node string, before, after M) (list []OptionChange) {
	names := slices.Collect(maps.Keys(before))
	names = slices.AppendSeq(names, maps.Keys(after))
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if before[name] != after[name] {
			list = append(list, OptionChange{node, name, before[name], after[name]})
		}
	}
	return list
}

// Undo returns the options that revert changes, keyed by node. Cluster options have the key "". It
// fails if an option has been changed again since, or if a node is no longer a member.
func Undo(v View, changes []OptionChange) (map[string]Options, error) {
	reverted := map[string]Options{}
	for _, c := range changes {
		now := v.Info.Options
		if c.Node != "" {
			n, member := v.Nodes[c.Node]
			if !member {
				return nil, fmt.Errorf("%s is no longer a member", c.Node)
			}
			now = n.Options
		}
		if now[c.Name] != c.New {
			return nil, fmt.Errorf("%s has been changed since, and is %s now", c.Name, cmp.Or(now[c.Name], "default"))
		}
		if reverted[c.Node] == nil {
			reverted[c.Node] = Options{}
		}
		reverted[c.Node][c.Name] = c.Old
	}
	return reverted, nil
}

// WhyLost explains why a node lost the lock. failing maps its failing checks to their output. Other
// nodes call this, because the node itself may be dead.
func WhyLost(node string, failing map[string]string) string {
	var causes []string
	for _, c := range SessionChecks() {
		if output, fails := failing[string(c)]; fails {
			causes = append(causes, strings.TrimSuffix(fmt.Sprintf("its check %s fails: %s", c, firstLine(output)), ": "))
		}
	}
	if _, unreachable := failing[SerfHealth]; unreachable {
		causes = append(causes, "Consul's servers cannot reach it")
	}
	if len(causes) == 0 {
		return node + " lost the lock before any of its checks failed: it hangs, is cut off, or released the lock, as when PostgreSQL stops"
	}
	return node + " lost the lock: " + strings.Join(causes, "; ")
}

func firstLine(s string) string {
	line, _, _ := strings.Cut(strings.TrimSpace(s), "\n")
	return line
}

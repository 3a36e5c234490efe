package cluster

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// ConfigRevision identifies one version of a path under config: in understudy.yaml. Its ID is
// random. A hash would let everybody who sees it guess a password in the file.
type ConfigRevision struct {
	ID     string    `json:"id"`     // empty: there is no revision yet
	Number uint64    `json:"number"` // one more than that of its predecessor
	Epoch  Epoch     `json:"epoch"`  // in which it was made; zero for a first revision
	Node   string    `json:"node"`   // on which it was made
	At     time.Time `json:"at"`
}

// NewerThan reports whether r replaces other. All nodes agree on this order, whichever is active.
// As in Raft's log, the epoch counts before the number. Of two first revisions the earlier one
// wins, because the later one comes from a node that did not know the cluster's configuration.
func (r ConfigRevision) NewerThan(other ConfigRevision) bool {
	return cmp.Or(cmp.Compare(r.Epoch, other.Epoch), cmp.Compare(r.Number, other.Number),
		other.At.Compare(r.At), cmp.Compare(r.ID, other.ID)) > 0
}

// Next returns the revision for a change that node has made in an epoch. It is newer than r.
func (r ConfigRevision) Next(id, node string, epoch Epoch, at time.Time) ConfigRevision {
	if r.ID == "" {
		epoch = 0 // nobody has edited anything, so it must not replace another node's revision
	}
	return ConfigRevision{ID: id, Number: r.Number + 1, Epoch: max(epoch, r.Epoch), Node: node, At: at}
}

func (r ConfigRevision) String() string { return fmt.Sprintf("revision %d from %s", r.Number, r.Node) }

// ConfigFile is a file, a folder or a symbolic link in a ConfigSnapshot.
type ConfigFile struct {
	Name    string     `json:"name"` // below the snapshot's path; "." is that path itself
	Type    ConfigType `json:"type"`
	Owner   string     `json:"owner"` // names, because numbers differ between hosts
	Group   string     `json:"group"`
	Mode    uint32     `json:"mode"`              // permission bits only
	Content []byte     `json:"content,omitempty"` // of a link: its target
}

// ConfigType is the type of a ConfigFile.
type ConfigType string

// The types that are copied.
const (
	ConfigRegular ConfigType = "file"
	ConfigFolder  ConfigType = "folder"
	ConfigLink    ConfigType = "link"
)

// ConfigSnapshot is one revision of a path with its content. It holds secrets, so it must never
// reach Consul, a log or a witness.
type ConfigSnapshot struct {
	Path     string         `json:"path"`
	Revision ConfigRevision `json:"revision"`
	Past     []string       `json:"past,omitempty"` // IDs of its latest predecessors
	Files    []ConfigFile   `json:"files"`          // a folder comes before its content
}

// ConfigStatus is the state of one path on one node. It holds no secrets.
type ConfigStatus struct {
	Path     string         `json:"path"`
	Revision ConfigRevision `json:"revision"`
	Pending  bool           `json:"pending,omitempty"` // the revision is not installed yet
	Changed  bool           `json:"changed,omitempty"` // the files were changed on this node
	Due      []string       `json:"due,omitempty"`     // units that still use the former files
	Units    []string       `json:"units,omitempty"`   // all that this node reloads or restarts
	Problem  string         `json:"problem,omitempty"`
}

// NotCurrent returns why a node does not use the active node's revision, or "".
func (s ConfigStatus) NotCurrent(active ConfigRevision) string {
	switch {
	case s.Problem != "":
		return s.Problem
	case s.Revision.ID == "":
		return "it has no revision yet; the active node must list this path too"
	case active.ID != "" && s.Revision.NewerThan(active):
		return fmt.Sprintf("%s is newer than the active node's, which will fetch it", s.Revision)
	case active.NewerThan(s.Revision) || s.Pending:
		return "it lacks the active node's " + active.String()
	case s.Changed:
		return "it has changes that no other node has"
	case len(s.Due) > 0:
		return s.Due[0] + " has yet to load the new files"
	}
	return ""
}

// ConfigComparison is the result of CompareConfig for one path.
type ConfigComparison struct {
	Path     string
	Revision ConfigRevision
	Reason   string // why the path is not current, or ""
}

// ConfigUnlisted is the reason for a path that the active node lacks.
const ConfigUnlisted = "no active node lists this path"

// CompareConfig compares a node's paths with the active node's. A manager needs all of those,
// because it can become active. A runner may list fewer.
func CompareConfig(own, active []ConfigStatus, needsAll bool) (all []ConfigComparison) {
	revisions := map[string]ConfigRevision{}
	for _, s := range active {
		revisions[s.Path] = s.Revision
		if needsAll && !slices.ContainsFunc(own, func(o ConfigStatus) bool { return o.Path == s.Path }) {
			all = append(all, ConfigComparison{Path: s.Path,
				Reason: "its understudy.yaml lacks this path, or its handler-runner has not read it yet"})
		}
	}
	for _, s := range own {
		revision, listed := revisions[s.Path]
		reason := s.NotCurrent(revision)
		if !listed {
			reason = cmp.Or(s.Problem, ConfigUnlisted)
		}
		all = append(all, ConfigComparison{s.Path, s.Revision, reason})
	}
	return all
}

// ConfigObservation is what a node knows about one path.
type ConfigObservation struct {
	Active    bool // this node is active, and accepts writes
	WasActive bool // it was, and its files have differed ever since
	Following bool // another node is active and has just answered, and maintenance is off
	Recorded  bool // this node has a revision
	Pending   bool // it has begun to install that revision
	Differs   bool // the files differ from that revision
	Settled   bool // they have not changed for a while
}

// ConfigAction is what a node does about one path.
type ConfigAction string

// The actions.
const (
	ConfigLeave   ConfigAction = "leave the files alone"
	ConfigRecord  ConfigAction = "make the files a new revision"
	ConfigInstall ConfigAction = "replace the files with the revision"
)

// DecideConfig chooses the action for one path. Only an edit makes a revision: a node that becomes
// active with old files keeps its old revision, which no other node accepts.
func DecideConfig(o ConfigObservation) ConfigAction {
	switch {
	case o.Pending: // also on the active node: half of a revision must not become the next one
		return ConfigInstall
	case o.Recorded && !o.Differs:
		return ConfigLeave
	case o.Active || o.WasActive && o.Recorded:
		if o.Settled {
			return ConfigRecord
		}
	case o.Following && o.Recorded:
		return ConfigInstall
	}
	return ConfigLeave
}

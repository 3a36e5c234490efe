package node

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"syscall"

	"github.com/gofrs/flock"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Record holds a host's identity and the progress of start or join. It contains no secret.
type Record struct {
	Command string       `json:"command"` // start or join, as it became a member; teardown once that has begun
	Node    cluster.Node `json:"node"`
	Info    cluster.Info `json:"cluster"`
	Active  cluster.Node `json:"active"`  // the active node when it joined
	Members []string     `json:"members"` // addresses that Consul joins; empty until a second voter joins
	Done    []string     `json:"done"`    // completed steps of the command
	Member  bool         `json:"member"`  // the command has succeeded
	Removed bool         `json:"removed"` // removed from the cluster since

	// Unnoticed is set if only teardown has learned of the removal. The application may still run.
	Unnoticed bool `json:"unnoticed,omitempty"`
}

// HasBegun reports whether start or join has done more than its first step, which only checks the
// host. Until then, the operator may still choose another command, name, address or kind.
func (r Record) HasBegun() bool { return len(r.Done) > 1 }

// IsTearingDown reports whether a teardown has begun on a member that was not removed.
func (r Record) IsTearingDown() bool { return r.Command == "teardown" && r.Member && !r.Removed }

// ErrTearingDown means that the host is neither a member nor ready to become one.
var ErrTearingDown = errors.New("an unfinished 'understudy cluster teardown' is on this host; repeat that command to finish it")

// ErrNotMember means that the host has neither started nor joined a cluster.
var ErrNotMember = errors.New("this host is not a member of a cluster; " +
	"create one with 'understudy cluster start', or join one with 'understudy cluster join'")

// ErrLostState means that the host was a member, and its record is gone. Its cluster may be alive.
var ErrLostState = errors.New("this host has lost its state: it was a member of a cluster, but /var/lib/understudy/membership.json is missing. " +
	"If a disk is not mounted, mount it and reboot. Otherwise run 'understudy cluster nodes remove --skip-files NAME' on another manager " +
	"and 'understudy cluster teardown --yes' here, then empty this host and join it again; " +
	`see "A host has lost its state" in docs/guides/troubleshooting.md`)

// HasLostState reports whether the host has a member's credentials, but no record. Start and join
// save the record before they create credentials, and teardown deletes it after them.
func (h *Host) HasLostState() bool {
	credentials := []string{h.Layout.OperatorToken(), h.Certs.CertFile()}
	return h.Record.Node.Name == "" && slices.ContainsFunc(credentials, func(file string) bool {
		_, err := os.Stat(file)
		return err == nil
	})
}

// NotMember returns the error for a host that is not a member: ErrLostState or ErrNotMember.
func (h *Host) NotMember() error {
	if h.HasLostState() {
		return ErrLostState
	}
	return ErrNotMember
}

// LoadRecord reads the record. A host that has none gets an empty one.
func LoadRecord(file string) (Record, error) {
	r, err := statefile.Read[Record](file)
	if errors.Is(err, fs.ErrNotExist) {
		return Record{}, nil
	}
	return r, err
}

// Options returns the options as they were when the record was read. They may be outdated, so use
// them only until Consul answers.
func (r Record) Options() cluster.Options { return r.Info.Options.With(r.Node.Options) }

// Update copies from a view what must be known before Consul runs: the options, and the addresses
// of the other voters. It reports whether the record has changed.
func (r *Record) Update(v cluster.View) bool {
	options, members := r.Options(), r.Members
	r.Info.Options, r.Node.Options = v.Info.Options, v.Nodes[r.Node.Name].Options
	var others []string
	for _, n := range v.Nodes {
		if n.Kind.Votes() && n.Name != r.Node.Name {
			others = append(others, n.Address)
		}
	}
	if len(others) > 0 {
		r.Members = slices.Sorted(slices.Values(others))
	}
	return !maps.Equal(options, r.Options()) || !slices.Equal(members, r.Members)
}

// Save writes the record. Every user of the host can read it.
func (r Record) Save(file string) error { return statefile.WriteMode(file, r, 0o644) }

// UpdateRecord reads, changes and writes the record on disk under a lock. If change fails,
// UpdateRecord writes nothing and returns that error.
func UpdateRecord(file string, change func(*Record) error) error {
	lock := NewLock(file + ".lock")
	if err := lock.Lock(); err != nil {
		return fmt.Errorf("update the membership record: %w", err)
	}
	defer lock.Close()
	r, err := LoadRecord(file)
	if err != nil {
		return err
	}
	if err := change(&r); err != nil {
		return err
	}
	return r.Save(file)
}

// ErrUnfinished means that start or join has not finished, and still owns the record.
var ErrUnfinished = errors.New("start or join has not finished yet")

// ErrOtherCluster means that Consul holds another cluster than this host's, or none. Consul's data
// may have been wiped, which must not be mistaken for a new cluster.
var ErrOtherCluster = errors.New("Consul does not hold this host's cluster")

// CheckSameCluster checks that a view from Consul belongs to the cluster in the host's record, and
// that its members are valid.
func CheckSameCluster(r Record, v cluster.View) error {
	switch {
	case v.Info == nil:
		return fmt.Errorf("%w: it holds none; was its data wiped?", ErrOtherCluster)
	case v.Info.ID != r.Info.ID:
		return fmt.Errorf("%w: it holds %s, not %s", ErrOtherCluster, v.Info.ID, r.Info.ID)
	case v.Info.SystemID != r.Info.SystemID:
		return fmt.Errorf("%w: its database is %s, not %s", ErrOtherCluster, v.Info.SystemID, r.Info.SystemID)
	}
	return v.CheckMembers()
}

// NewLock returns the lock on a file in a folder of the user understudy. It follows no link, so
// that root creates no file elsewhere.
func NewLock(file string) *flock.Flock {
	return flock.New(file, flock.SetFlag(os.O_CREATE|os.O_RDONLY|syscall.O_NOFOLLOW))
}

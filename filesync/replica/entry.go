// Package replica decides what happens to the files of one folder on one node. It does no I/O and
// reads no clock: package filesync and the simulator both drive it.
//
// The rule is: a file disappears only because somebody deleted it. A deletion is an entry with a
// version, like any other change. That a node lacks a file means only that it has to fetch it.
package replica

import (
	"crypto/sha256"
	"fmt"
	"path"
	"strings"
	"time"

	"github.com/syncthing/syncthing/lib/protocol"

	"github.com/understudy-ha/understudy/cluster"
)

// State records whether a name exists.
type State uint8

// The states of an entry.
const (
	Absent   State = iota // this node knows nothing about the name
	Present               // on disk
	Removing              // gone from the disk; other nodes keep it until the removal is confirmed
	Deleted               // a confirmed removal
)

// Kind is the type of a file. Sockets, pipes and devices are not replicated.
type Kind uint8

// The kinds.
const (
	File Kind = iota
	Dir
	Symlink
)

// Content is what all nodes agree on when they have the same version.
type Content struct {
	Kind    Kind
	Mode    uint32 // permission bits
	Size    int64  // of a file
	ModTime int64  // of a file, in Unix nanoseconds; never used to order versions
	Data    string // the SHA-256 of each block of a file, or the target of a symbolic link

	Owner *cluster.FileOwner // nil: not replicated
}

// SameData reports whether c and d differ at most in mode, time and owner.
func (c Content) SameData(d Content) bool { return c.Kind == d.Kind && c.Data == d.Data }

// Equal reports whether c and d do not differ at all.
func (c Content) Equal(d Content) bool {
	if c.Owner != nil && d.Owner != nil && *c.Owner == *d.Owner {
		d.Owner = c.Owner
	}
	return c == d
}

// Entry is one name in a folder. An entry never changes once it is in a Replica, so a caller can
// compare pointers to see whether it was replaced.
type Entry struct {
	Name  string // relative to the folder
	State State
	Content
	// Version is empty for a change that was made on a standby. Every version replaces that.
	Version protocol.Vector
	// Since is when the node that has the entry got this state and content, at the latest, in Unix
	// nanoseconds. It only dates kept versions. Zero means unknown, as from an older node.
	Since int64

	// These stay on this node.
	Inode   uint64       // tells a rename from the removal of one of several equal files
	Stamp   uint64       // changes when the file on disk changes
	Written int64        // when the application last wrote or removed the file here, in Unix nanoseconds
	Held    bool         // a removal that waits for an operator
	Linked  bool         // the file had several names when it was scanned
	Suspect bool         // unversioned, in the place of a version that another node may still have
	Drifted bool         // a stranger has changed the mode, time or owner on disk, but not the data
	Renamed bool         // the old name of a file that no other manager had under its new name
	Unknown UnknownNames // of Owner, when this node last set the owner on disk
	// AfterTerm is the last term of this node when it took this version from a peer, unless it was
	// the active node then. A minority can continue an earlier term; see cluster.Term.FirstID.
	AfterTerm string
	// CreatedIn names the minority of this node that has created the file, and ReplacedIn the one
	// that has replaced a directory, or the data of an older file.
	CreatedIn, ReplacedIn string

	decidedAt uint64 // order.received when this node decided to take the entry
}

// UnknownNames says which names of an owner a node did not know. The file on its disk then has the
// number that the name has on another node.
type UnknownNames struct{ User, Group bool }

// Any reports whether a name was unknown.
func (u UnknownNames) Any() bool { return u.User || u.Group }

// UnknownOwner is an owner with a name that a node did not know.
type UnknownOwner struct {
	Owner   cluster.FileOwner
	Unknown UnknownNames
}

// UnknownOwner returns the owner of a file that exists, if one of its names was unknown.
func (e *Entry) UnknownOwner() (owner UnknownOwner, found bool) {
	if e.State != Present || e.Owner == nil || !e.Unknown.Any() {
		return UnknownOwner{}, false
	}
	return UnknownOwner{*e.Owner, e.Unknown}, true
}

// absent stands for every name without an entry.
var absent = &Entry{}

// IsDir reports whether the entry is a directory that exists.
func (e *Entry) IsDir() bool { return e.State == Present && e.Kind == Dir }

// Unversioned reports whether the entry is a change that was made on a standby.
func (e *Entry) Unversioned() bool { return e.State == Present && e.Version.IsEmpty() }

// final reports whether other nodes may take the entry.
func (e *Entry) final() bool { return e.State == Deleted || e.State == Present && !e.Unversioned() }

func (e *Entry) sameVersion(o *Entry) bool {
	return e.State == o.State && !e.Unversioned() && e.Version.Equal(o.Version) && !e.collides(o)
}

// collides reports whether two different changes got the same version, because the memory of
// their node was reverted in between. They count as concurrent.
func (e *Entry) collides(o *Entry) bool {
	differ := e.State != o.State || e.State == Present && !e.SameData(o.Content)
	return differ && e.final() && o.final() && e.Version.Equal(o.Version)
}

// includes reports whether e is o or a later version of it.
func (e *Entry) includes(o *Entry) bool { return e.Version.GreaterEqual(o.Version) && !e.collides(o) }

// lacks reports whether a node with e must change its disk to catch up with o.
func (e *Entry) lacks(o *Entry) bool {
	return o.final() && !e.includes(o) && (o.State == Present || e.State == Present)
}

// identity is what a file keeps when it is renamed.
type identity struct {
	data    string
	modTime int64
}

func (e *Entry) identity() identity { return identity{e.Data, e.ModTime} }

const conflictMark = ".sync-conflict-"

// conflictName is where the losing version of a conflict is kept, in dir. It depends only on that
// version, so every node chooses the same name, also after a crash.
func conflictName(dir string, loser *Entry) string {
	const maxStem, maxExt = 190, 20 // a name has at most 255 bytes
	base := path.Base(loser.Name)
	ext := path.Ext(base)
	if len(ext) > maxExt {
		ext = ""
	}
	stem := base[:min(len(base)-len(ext), maxStem)]
	written := time.Unix(0, loser.ModTime).UTC().Format("20060102-150405")
	sum := sha256.Sum256([]byte(loser.Name + "\x00" + loser.Data))
	return path.Join(dir, fmt.Sprintf("%s%s%s-%x%s", stem, conflictMark, written, sum[:4], ext))
}

func (e *Entry) isConflictCopy() bool {
	return e.State == Present && strings.Contains(path.Base(e.Name), conflictMark)
}

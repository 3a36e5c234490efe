package cluster

import (
	"fmt"
	"io/fs"
	"math"
	"net/url"
	"strings"
	"time"
)

// FilesReport is what file-sync knows about all folders together. It writes the report to
// files.json in the run directory.
type FilesReport struct {
	Sending bool  `json:"sending"` // this node is the active node
	Epoch   Epoch `json:"epoch"`
	// Complete says whether this node has every file that it knows of. It is unknown until the
	// node has scanned its folders and compared them with the active node since its own start.
	Complete Tri                 `json:"complete"`
	Lacks    FilesLag            `json:"lacks"`
	Peers    map[string]FilesLag `json:"peers,omitempty"`    // what each peer lacks from this node
	Problem  string              `json:"problem,omitempty"`  // why syncing fails
	Broken   bool                `json:"broken,omitempty"`   // a whole folder fails, as when it is not mounted
	NoRoom   bool                `json:"no_room,omitempty"`  // a file or its version does not fit
	Warnings []string            `json:"warnings,omitempty"` // what an operator should look at
	Unmerged []string            `json:"unmerged,omitempty"` // nodes whose last files may be missing
	Held     []FilePath          `json:"held,omitempty"`     // folders with a held removal
	PID      int                 `json:"pid,omitempty"`
	At       time.Time           `json:"at"`

	Folders map[string][]string `json:"folders,omitempty"` // each with its ignore patterns
	// Roots has the directory in which file-sync works, for the ID of each folder that is ready.
	Roots map[string]FileID `json:"roots,omitempty"`

	// Unreadable says that the scan fails for some names. Problem names one.
	Unreadable bool `json:"unreadable,omitempty"`
	// Unlinked says that a file that file-sync has replaced or removed is still open for writing, or
	// mounted. Unlike Problem it affects no election, because the folders are complete.
	Unlinked string `json:"unlinked,omitempty"`
	// OldCopy says that a folder is an old copy that has not caught up with another manager yet, and
	// what to do. It affects no election, so Complete may be Yes meanwhile.
	OldCopy string `json:"old_copy,omitempty"`
	// UnknownOwners says that some files have another host's number as their owner.
	UnknownOwners bool `json:"unknown_owners,omitempty"`
}

// LagHint begins the output of the check files if it fails only because the node lags.
const LagHint = "lacks "

// FileID identifies a file on one host.
type FileID struct {
	Device uint64 `json:"device"`
	Inode  uint64 `json:"inode"`
}

// KeepsUp reports whether the node lacks at most the changes of the last few seconds. Under
// constant uploads a healthy standby keeps up, but is rarely complete.
func (r FilesReport) KeepsUp() bool {
	const normalLag = 5 * time.Second
	return r.Problem == "" && (r.Complete == Yes || r.Complete == No && r.Lacks.Changes > 0 && r.Lacks.Age() < normalLag)
}

// StaleReason returns why a standby with this report does not get new files, or "". An empty report
// means that file-sync is down. Other problems do not count: a single unreadable name, or too few
// inotify watches, keep no file from arriving.
func (r FilesReport) StaleReason(hasFolders bool) string {
	switch {
	case hasFolders && r.At.IsZero():
		return "its file-sync does not run"
	case r.NoRoom:
		return "it has no room for some files"
	}
	return ""
}

// AllowsJobs reports whether a runner with this report may take new jobs. If its file-sync fails,
// they would read old files.
func (r FilesReport) AllowsJobs(hasFolders bool) bool {
	return !r.Broken && r.StaleReason(hasFolders) == ""
}

// ForElection returns what an election compares. A node that cannot tell what it lacks ranks last.
// A node with a problem ranks after those that know what they lack, unless it is complete.
func (r FilesReport) ForElection() (complete Tri, lacks int) {
	neverCompared := r.Complete == Unknown && len(r.Folders) > 0 && len(r.Peers) == 0
	switch {
	case r.Broken, neverCompared:
		return Unknown, math.MaxInt32
	case r.Problem != "" && r.Complete != Yes:
		return Unknown, r.Lacks.Changes
	}
	return r.Complete, r.Lacks.Changes
}

// FilesLag is what one node lacks of another node's changes.
type FilesLag struct {
	Changes int    `json:"changes"` // files, directories and removals
	Files   int    `json:"files"`
	Bytes   int64  `json:"bytes"`
	Oldest  string `json:"oldest,omitempty"` // the name of the oldest change
	AgeMs   int64  `json:"age_ms"`           // of the oldest change

	Unhashed int `json:"unhashed,omitempty"` // changes that the active node is still reading
}

// Age is how long the oldest change has been waiting.
func (l FilesLag) Age() time.Duration { return time.Duration(l.AgeMs) * time.Millisecond }

// Add returns the sum of two lags.
func (l FilesLag) Add(m FilesLag) FilesLag {
	if l.Changes == 0 || m.AgeMs > l.AgeMs {
		l.Oldest, l.AgeMs = m.Oldest, m.AgeMs
	}
	l.Changes, l.Files, l.Bytes = l.Changes+m.Changes, l.Files+m.Files, l.Bytes+m.Bytes
	l.Unhashed += m.Unhashed
	return l
}

// String describes the lag as the end of a sentence such as "beta lacks ...".
func (l FilesLag) String() string {
	if l.Changes == 0 {
		return "nothing"
	}
	what := Plural(l.Changes, "change")
	if l.Files > 0 {
		what = fmt.Sprintf("%s (%s)", Plural(l.Files, "file"), FormatBytes(l.Bytes))
	}
	if l.Unhashed > 0 {
		what += "; the active node is still reading " + Plural(l.Unhashed, "file")
	}
	return fmt.Sprintf("%s; the oldest change, %q, is %s old", what, l.Oldest, l.Age().Round(100*time.Millisecond))
}

// FilesWait asks a node to wait until others have everything that was written there so far.
type FilesWait struct {
	Count int      `json:"count"`           // how many of Nodes must have it
	Nodes []string `json:"nodes,omitempty"` // empty: the other managers
	Full  bool     `json:"full,omitempty"`  // also pending merges; judges removals at once
	// Strict fails the wait while a program's writes reach no file; see FilesReport.Unlinked.
	// Hand-overs and backups do not set it, because they would save nothing by failing.
	Strict bool `json:"strict,omitempty"`
	// SkipWithheld leaves out the files of Term.Withheld. A shutdown must not wait for a heal.
	SkipWithheld bool `json:"-"`
}

// Term is what handler-runner has recorded about this node's times as the active node. file-sync
// needs it to tell the application's files from changes on a standby, also after a crash.
type Term struct {
	ID        string // changes before the node starts to serve clients; empty: it never has
	FirstID   string // of the terms up to its last minority, the first since it followed a node
	Serving   bool   // it may serve clients now
	Promoting bool   // it is about to serve the majority
	Minority  bool   // it serves a minority partition
	Undecided bool   // it has served one, and the cluster may still keep its database
	Epoch     Epoch  // the latest in which it took the leader lock, or was cut off
	Paused    bool   // the cluster is paused, so a term can continue after a boot
	Missing   bool   // there is no record: none was written yet, or it was deleted

	// Withheld is FirstID while the files that its minority has replaced must stay on this node.
	Withheld string
	// Lost is the last Withheld that has ended because the cluster gave up that minority's rows.
	Lost string
}

// FilePath is the path of a file, starting with its folder as written in understudy.yaml. It can
// hold any bytes, so it is percent-encoded in JSON.
type FilePath string

// MarshalText encodes the path.
func (p FilePath) MarshalText() ([]byte, error) {
	return []byte(strings.ReplaceAll(url.PathEscape(string(p)), "%2F", "/")), nil
}

// UnmarshalText decodes the path.
func (p *FilePath) UnmarshalText(text []byte) error {
	s, err := url.PathUnescape(string(text))
	*p = FilePath(s)
	return err
}

// Contains reports whether q is p or lies below it.
func (p FilePath) Contains(q FilePath) bool {
	return p == q || strings.HasPrefix(string(q), strings.TrimSuffix(string(p), "/")+"/")
}

// File is a file in a synced folder.
type File struct {
	Path    FilePath  `json:"path"`
	Size    int64     `json:"size"`
	Written time.Time `json:"written,omitzero"`
	Removed bool      `json:"removed,omitempty"` // Written is then the time of the removal
}

// KeepVersionsFor is how long a node keeps a version that the cluster had.
const KeepVersionsFor = 7 * 24 * time.Hour

// FileVersion is a file, directory or symbolic link that syncing has replaced or removed.
type FileVersion struct {
	File
	Replaced time.Time   `json:"replaced"`
	Changed  time.Time   `json:"-"`                 // the ctime, in the listing of a folder or a backup
	Local    bool        `json:"local,omitempty"`   // a change on a standby, which the cluster never had
	Touched  bool        `json:"touched,omitempty"` // it has no data: only the time changed, or there was no room
	Node     string      `json:"node"`              // the node that keeps the version
	ID       FilePath    `json:"id"`                // on that node
	Mode     fs.FileMode `json:"mode"`
	Target   FilePath    `json:"target,omitempty"`
	Owner    *FileOwner  `json:"owner,omitempty"`
}

// FileOwner names a user and a group. A node that does not know a name uses the number.
type FileOwner struct {
	User  string `json:"user"`
	Group string `json:"group"`
	UID   int    `json:"uid"`
	GID   int    `json:"gid"`
}

package jobs

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// Limits for what the database keeps of an attempt.
const (
	MaxOutput        = 4 << 20 // the end of the output
	MaxProgress      = 512 << 10
	MaxProgressFiles = 100
	// MaxProgressEntries also counts the directories.
	MaxProgressEntries = 2 * MaxProgressFiles
)

// Order is what the active node says to the node of an attempt.
type Order struct {
	Name  string `json:"name"`
	Token Token  `json:"token"`

	Start  *Start        `json:"start,omitempty"`  // sent at most once
	Until  time.Duration `json:"until,omitempty"`  // extends the lease; in the node's time since boot
	Stop   Result        `json:"stop,omitzero"`    // ends the attempt with this result
	Follow *Follow       `json:"follow,omitempty"` // waits for news
}

// Start describes a new attempt.
type Start struct {
	ID         int64             `json:"id"`
	Number     int               `json:"number"` // from 1
	Parameters map[string]string `json:"parameters"`
	Progress   Progress          `json:"progress"`
}

// Follow says what the database has of an attempt.
type Follow struct {
	Offset   int64  `json:"offset"`   // of the output
	Progress string `json:"progress"` // its checksum
}

// Reply answers an Order. Only one with Follow gets output and progress.
type Reply struct {
	Clock    time.Duration `json:"clock"` // the node's time since boot
	Output   Chunk         `json:"output"`
	Progress Progress      `json:"progress"` // nil: unchanged
	Result   Result        `json:"result"`   // set when the process has ended, and no output is left
}

// Chunk is a piece of an attempt's output.
type Chunk struct {
	Token  Token  `json:"token"`
	Offset int64  `json:"offset"`
	Data   []byte `json:"data"`
}

// End returns the offset after the chunk.
func (c Chunk) End() int64 { return c.Offset + int64(len(c.Data)) }

// Progress holds the files of a resumable job's directory, by relative path.
type Progress map[string][]byte

// Checksum identifies the names and the contents.
func (p Progress) Checksum() string {
	sum := sha256.New()
	for _, name := range slices.Sorted(maps.Keys(p)) {
		fmt.Fprintf(sum, "%q %d %s", name, len(p[name]), p[name])
	}
	return hex.EncodeToString(sum.Sum(nil))
}

// Check returns an error if the progress is too large to keep.
func (p Progress) Check() error {
	size, dirs := 0, map[string]bool{}
	for name, data := range p {
		if size += len(name) + len(data); name != cluster.OneLine(name) {
			return fmt.Errorf("the name %.40q has unusual characters", name)
		}
		for i, c := range name {
			if c == '/' {
				dirs[name[:i]] = true
			}
			if len(dirs) > MaxProgressEntries { // a runner could use up the inodes of another node's /run
				return errors.New("the directory has too many entries")
			}
		}
	}
	if size > MaxProgress || len(p) > MaxProgressFiles {
		return fmt.Errorf("the directory has more than %d files or %s", MaxProgressFiles, cluster.FormatBytes(MaxProgress))
	}
	return nil
}

// Offer is what a runner says about itself.
type Offer struct {
	Clock time.Duration `json:"clock"` // its time since boot
	Names []string      `json:"names"` // of the jobs that it declares and can run
}

// Request asks for a new job.
type Request struct {
	Name       string            `json:"name"`
	Parameters map[string]string `json:"parameters"`
	Key        string            `json:"key"` // a second request with this name and key gets the same job
}

// Filter selects jobs. Empty fields select all.
type Filter struct {
	ID    int64  `json:"id"`
	Name  string `json:"name"`
	State State  `json:"state"`
	Limit int    `json:"limit"`
}

// Cursor is a place in a job's output.
type Cursor struct {
	ID     int64 `json:"id"`
	Token  Token `json:"token"`
	Offset int64 `json:"offset"`
}

// Log is the output after a Cursor. If the job has ended and there are no chunks, none will come.
type Log struct {
	Job    Job     `json:"job"`
	Chunks []Chunk `json:"chunks"`
}

// ErrNoJob means that no job has an ID.
var ErrNoJob = errors.New("there is no such job; see 'understudy jobs history'")

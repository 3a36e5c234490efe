package configsync

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// forgotten describes the last revision of a path that was removed from understudy.yaml. Other
// nodes may still have that revision. If the path returns on the active node, its revisions
// continue from here, because a first revision would lose to theirs. It is never sent to them.
type forgotten struct {
	Revision cluster.ConfigRevision `json:"revision"`
	Past     []string               `json:"past,omitempty"`
	Digest   string                 `json:"digest"` // of the revision's files; it tells whether they were edited
}

// forget replaces the revision in a state file with a forgotten. It deletes a file that it cannot
// read. It also deletes one with a pending revision, or the old files would pass for an edit.
func forget(file string) error {
	s, err := statefile.Read[state](file)
	switch {
	case err != nil || s.Pending:
		return os.Remove(file)
	case s.Revision.ID == "":
		return nil
	}
	return statefile.Write(file, state{Forgotten: forgotten{s.Revision, s.Past, digest(s.Files)}})
}

func digest(f files) string {
	text, _ := json.Marshal(f) // strings, numbers and bytes cannot fail
	return fmt.Sprintf("%x", sha256.Sum256(text))
}

package handlerrunner

import (
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster/wal"
)

// diskSnapshot is what the snapshot of a virtual machine holds: the data directory and the state.
type diskSnapshot struct {
	wal      []int
	timeline wal.Timeline
	history  wal.History
	files    map[string][]byte
}

func (h *host) takeSnapshot() (s diskSnapshot, err error) {
	s = diskSnapshot{slices.Clone(h.pg.wal), h.pg.timeline, slices.Clone(h.pg.history), map[string][]byte{}}
	for _, suffix := range []string{".json", ".view.json"} {
		file := filepath.Join(h.w.dir, h.name+suffix)
		if s.files[file], err = os.ReadFile(file); err != nil {
			return s, err
		}
	}
	return s, nil
}

// revert takes a host that is off back to a snapshot.
func (h *host) revert(s diskSnapshot) error {
	h.pg.wal, h.pg.timeline, h.pg.history, h.pg.upstream = slices.Clone(s.wal), s.timeline, slices.Clone(s.history), ""
	for file, content := range s.files {
		if err := os.WriteFile(file, content, 0o600); err != nil {
			return err
		}
	}
	return nil
}

// revertMemory resumes a primary from a snapshot that includes its memory. It writes WAL of its own
// at once, which no standby has.
func (h *host) revertMemory(s diskSnapshot) {
	h.w.records--
	h.pg.wal, h.pg.pending = append(slices.Clone(s.wal), h.w.records), nil
}

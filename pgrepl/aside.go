package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// asideMark returns the path of the file that marks a data directory as kept permanently. The file
// holds the ID of the divergence record, and moves with the directory.
func asideMark(dataDir string) string { return filepath.Join(dataDir, "understudy.divergence") }

// asideDir returns where Clone moves the data directory that has this record.
func asideDir(dataDir, id string) string { return dataDir + ".divergence-" + id }

// SetAside records that Export failed, and why, so that the data directory is kept instead. The
// record is listed among the exports and holds no rows. The next Clone moves the directory to
// Summary.Physical, and nothing deletes it. Until then, a repeated call returns the same record.
//
// The server's unit must be stopped (ErrRunning). It returns ErrBusy during a clone or a rewind.
func (dv *Divergence) SetAside(ctx context.Context, r ExportRequest, why error) (sum divergence.Summary, err error) {
	defer wrap(&err, "set the data directory aside")
	unlock, err := dv.data.lock()
	if err != nil {
		return sum, err
	}
	defer unlock()
	id, err := dv.user.asideID(dv.cfg.DataDir)
	if err != nil {
		return sum, err
	}
	if id != "" {
		if sum, err = divergence.Read(r.Dir, id); err == nil {
			return sum, nil
		} // else an earlier call stopped before it wrote the record
	}
	sum = divergence.Summary{Cluster: r.Cluster, Node: dv.cfg.NodeName, Epoch: r.Epoch, Fork: r.Fork, End: r.Fork, Made: time.Now().UTC(),
		Sequences: []divergence.Sequence{}, Schema: []divergence.Schema{}, Missing: []string{"nothing could be read: " + why.Error()}}
	if sum.SystemID, err = dv.user.systemID(dv.cfg.DataDir); err != nil {
		return sum, err
	}
	control, err := dv.data.ControlData(ctx)
	if err != nil {
		return sum, err
	}
	sum.Timeline = max(control.Timeline, control.MinRecoveryEnd.Timeline)
	w, err := divergence.NewWriter(r.Dir, dv.cfg.NodeName, r.Epoch, sum.Made)
	if err != nil {
		return sum, err
	}
	return dv.user.commitAside(dv.cfg.DataDir, w, sum)
}

// commitAside marks the data directory as kept, and commits an export that refers to it.
func (u *systemUser) commitAside(dataDir string, w *divergence.Writer, sum divergence.Summary) (divergence.Summary, error) {
	if err := u.writeFile(asideMark(dataDir), w.ID()+"\n", 0o600); err != nil {
		return sum, errors.Join(err, w.Abort())
	}
	sum.Physical = asideDir(dataDir, w.ID())
	return w.Commit(sum)
}

// asideID returns the ID of the record of a directory that was set aside, or "".
func (u *systemUser) asideID(dataDir string) (id string, err error) {
	text, err := u.ReadFile(asideMark(dataDir))
	if isMissing(err) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("check whether %s is set aside: %w", dataDir, err)
	}
	id = strings.TrimSpace(string(text))
	return id, divergence.CheckID(id)
}

// replacedDir returns the name that a data directory gets when a clone replaces it.
func (u *systemUser) replacedDir(dataDir string, at time.Time) (string, error) {
	id, err := u.asideID(dataDir)
	if err != nil || id == "" {
		return oldDir(dataDir, at), err
	}
	dir := asideDir(dataDir, id)
	if exists(asideMark(dir)) {
		return oldDir(dataDir, at), nil // this mark is a copy
	}
	// A crash in exchange can leave an unused clone under this name.
	return dir, os.RemoveAll(dir)
}

// checkAncestry fails unless every timeline in wrote is end or an ancestor of it.
func checkAncestry(h wal.History, end wal.Timeline, wrote []wal.Timeline) error {
	for _, tl := range wrote {
		found := tl == end
		for _, f := range h {
			found = found || f.Timeline == tl
		}
		if !found {
			return fmt.Errorf("this node wrote on timeline %d, which is not an ancestor of its timeline %d", tl, end)
		}
	}
	return nil
}

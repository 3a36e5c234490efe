package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/gofrs/flock"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
)

// Progress is an unfinished restore on this host.
type Progress struct {
	What     string       `json:"what"` // the time as the operator wrote it, or when the snapshot was made
	At       time.Time    `json:"at"`   // zero for a snapshot
	Began    time.Time    `json:"began"`
	Timeline wal.Timeline `json:"timeline"` // on which the restored database continues
	Done     []string     `json:"done"`     // steps

	// Cluster is the ID of the cluster in which a restore to a time began. See CheckSameCluster.
	Cluster string `json:"cluster,omitempty"`

	UndoAt time.Time `json:"undo_at,omitzero"` // see Kept

	Ignored    []backups.Ignored  `json:"ignored,omitempty"`    // of the source
	SpareUntil time.Time          `json:"spare_until,omitzero"` // see past.spareUntil
	Saved      []cluster.FilePath `json:"saved,omitempty"`      // see past.saved

	Damaged []cluster.FilePath `json:"damaged,omitempty"` // the files that the restore skips

	// Inherited is set without a cluster if this restore has replaced an unfinished one that may
	// have changed data. A cluster's record of the restore keeps that itself.
	Inherited bool `json:"inherited,omitempty"`

	Former *node.Record `json:"former,omitempty"` // the cluster that a snapshot replaces
}

// HasStopped reports whether the restore has stopped the application.
func (p Progress) HasStopped() bool { return slices.Contains(p.Done, stepStop) }

// IsSnapshot reports whether the source is a snapshot, and not the backups.
func (p Progress) IsSnapshot() bool { return p.At.IsZero() && p.What != "" }

// Command returns the command that continues the restore.
func (p Progress) Command() string {
	if p.IsSnapshot() {
		return "understudy snapshot restore --yes FILE"
	}
	return "understudy restore --yes"
}

// IsTearingDown reports whether the restore of a snapshot has begun to replace this host's cluster.
func (p Progress) IsTearingDown() bool {
	return p.Former != nil && (p.Inherited || slices.Contains(p.Done, stepFetch))
}

func (h *Host) progressFile() string { return filepath.Join(h.Layout.Restore(), "progress.json") }
func (h *Host) wantedFile() string   { return filepath.Join(h.Layout.Restore(), "files.json") }
func (h *Host) stage() stage         { return stage(filepath.Join(h.Layout.Restore(), "stage")) }
func (h *Host) preparedDir() string  { return h.Config.Postgres.DataDir + ".restore" }

// Unfinished returns the restore that was begun on this host, or nil.
func (h *Host) Unfinished() (*Progress, error) {
	p, err := statefile.Read[Progress](h.progressFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return &p, err
}

// CheckSameCluster fails if this host has left the cluster in which a restore began. Only that
// cluster knew whether another node has canceled or replaced the restore, perhaps months ago.
func (h *Host) CheckSameCluster(p Progress) error {
	if p.Cluster == "" || p.Cluster == h.Record.Info.ID {
		return nil
	}
	return fmt.Errorf("this host has left the cluster in which it began a restore on %s, so that restore cannot continue. "+
		"If the application has run since, keep the present data with 'understudy restore --cancel'. "+
		"Otherwise the files may not match the database, so begin again with 'understudy restore --at %s'",
		p.Began.Local().Format(time.DateTime), p.At.Local().Format(time.RFC3339Nano))
}

// Kept says where a restore has put the former state.
type Kept struct {
	Database string `json:"database"`
	Files    string `json:"files,omitempty"`    // empty if no file was replaced or removed
	InDoubt  string `json:"in_doubt,omitempty"` // lists the files that may differ from that time; empty if none
	Damaged  string `json:"damaged,omitempty"`  // lists the files that were skipped; empty if none

	// UndoAt is the time at which the backups have the whole former state. It is zero if they may not.
	UndoAt time.Time `json:"undo_at,omitzero"`
}

// job is one run of a restore.
type job struct {
	*Host
	Progress
	pg   *pgrepl.Server
	open func(context.Context) (source, error) // reads the source as it is now
}

// The steps on which others depend.
const (
	stepPrepare  = "restore the database beside the present one"
	stepFetch    = "fetch the files"
	stepStop     = "stop the application"
	stepDatabase = "replace the database"
	stepFiles    = "replace the files"
	stepReload   = "load the configuration"
)

type step struct {
	name string
	do   func(context.Context) error
}

func (h *Host) runStep(ctx context.Context, s step) error {
	h.Show.Step(s.name, false, nil)
	err := s.do(ctx)
	if h.Show.Step(s.name, true, err); err != nil {
		return fmt.Errorf("%s: %w", s.name, err)
	}
	return nil
}

// lock keeps other restores off this host. The kernel releases it when the process dies.
func (h *Host) lock() (unlock func(), err error) {
	if err := os.MkdirAll(h.Layout.Restore(), 0o700); err != nil {
		return nil, fmt.Errorf("%w; run it as root, for instance with sudo", err)
	}
	lock := flock.New(filepath.Join(h.Layout.Restore(), "lock"))
	if ok, err := lock.TryLock(); err != nil || !ok {
		return nil, cmp.Or(err, errors.New("another restore is running on this host"))
	}
	return func() { lock.Close() }, nil
}

// run runs the steps that are not done yet. A job without any begins anew.
func (j *job) run(ctx context.Context, steps []step) (kept Kept, err error) {
	unlock, err := j.lock()
	if err != nil {
		return kept, err
	}
	defer unlock()
	if j.pg, err = j.postgres(); err != nil {
		return kept, err
	}
	defer j.pg.Close()
	if err := j.pg.CheckParameters(); err != nil { // before the restore stops anything
		return kept, fmt.Errorf("%w; correct postgres.parameters in understudy.yaml", err)
	}
	if err := j.pg.Copier.CheckReplaceable(); err != nil {
		return kept, err
	}
	if len(j.Done) == 0 {
		j.Inherited = j.Registry == nil && j.IsStopped(ctx)
		if err := j.save(); err != nil { // first, so that no step counts as done without its result
			return kept, err
		}
		if err := j.removePrepared(); err != nil {
			return kept, err
		}
	}
	if j.lacksDatabase() {
		j.Done = slices.DeleteFunc(j.Done, func(name string) bool { return name == stepPrepare })
	}
	// The repository may be readable again. Finding that out can take hours, so not during the outage.
	if len(j.Damaged) > 0 && !j.SkipDamaged && !j.HasStopped() {
		j.Damaged = nil
		j.Done = slices.DeleteFunc(j.Done, func(name string) bool { return name == stepFetch })
	}
	if err := cmp.Or(os.MkdirAll(string(j.stage()), 0o700), j.save()); err != nil {
		return kept, err
	}
	for _, s := range steps {
		if slices.Contains(j.Done, s.name) {
			continue
		}
		if err := j.runStep(ctx, s); err != nil {
			return kept, err
		}
		j.Done = append(j.Done, s.name)
		if err := j.save(); err != nil {
			return kept, err
		}
	}
	if kept = j.kept(); !exists(kept.Files) {
		kept.Files = ""
	}
	if !exists(kept.InDoubt) {
		kept.InDoubt = ""
	}
	if err := writeNames(kept.Damaged, j.Damaged); err != nil {
		return kept, err
	}
	if len(j.Damaged) == 0 {
		kept.Damaged = ""
	}
	return kept, j.discard()
}

// lacksDatabase reports whether the restore still needs the prepared database, and that does not
// exist. An operator may have deleted it to make room.
func (j *job) lacksDatabase() bool {
	return !slices.Contains(j.Done, stepDatabase) && !exists(j.preparedDir()) &&
		!j.pg.Copier.IsReplaced(j.preparedDir(), j.kept().Database)
}

func (j *job) save() error { return statefile.Write(j.progressFile(), j.Progress) }

// discard deletes the progress and what was prepared.
func (h *Host) discard() error {
	if err := os.RemoveAll(h.progressFile()); err != nil {
		return err
	}
	return h.removePrepared()
}

func (h *Host) removePrepared() error {
	return errors.Join(os.RemoveAll(h.wantedFile()), os.RemoveAll(string(h.stage())), h.removeScratch(h.preparedDir()))
}

func (h *Host) removeScratch(dir string) error {
	pg, err := h.postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	return pg.RemoveScratch(dir)
}

func (j *job) kept() Kept {
	stamp := j.Began.UTC().Format("20060102T150405")
	return Kept{j.Config.Postgres.DataDir + ".before-restore-" + stamp, filepath.Join(j.Layout.Restore(), "before-"+stamp),
		filepath.Join(j.Layout.Restore(), "in-doubt-"+stamp+".txt"), filepath.Join(j.Layout.Restore(), "damaged-"+stamp+".txt"), j.UndoAt}
}

package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/registry"
)

// Extract says what to restore into a directory. Without Path and Table it means everything.
type Extract struct {
	At  time.Time // zero: the newest backup of files
	Dir string

	Path            cluster.FilePath // only this file or directory
	Database, Table string           // only this table
}

func (e Extract) wantsDatabase() bool { return e.Table != "" || e.Path == "" }

// Extracted lists what Extract has created.
type Extracted struct {
	At       time.Time `json:"at"`
	Database string    `json:"database,omitempty"` // a data directory
	Table    string    `json:"table,omitempty"`    // a file of SQL
	Files    string    `json:"files,omitempty"`    // stands for / of a host
	InDoubt  string    `json:"in_doubt,omitempty"` // lists the files that may differ from that time
	Damaged  string    `json:"damaged,omitempty"`  // lists the files that were skipped
}

// Extract restores into a new directory, and changes neither this host's data nor the cluster.
// After an error it deletes that directory.
func (h *Host) Extract(ctx context.Context, e Extract) (got Extracted, err error) {
	reg := h.Registry
	if reg != nil {
		if state, err := registry.RetryRead(ctx, reg.Backups.Get); err != nil {
			reg = nil // a table can be restored without Consul
		} else if e.wantsDatabase() && state.Runs[backups.WAL].Succeeded.Before(cmp.Or(e.At, time.Now())) {
			_ = h.archiveWAL(ctx) // it warns
		}
	}
	release := backup.AnnounceReader(ctx, reg, h.Show.Tick)
	defer release()
	work := stage(filepath.Join(e.Dir, "stage"))
	from, err := h.find(ctx, e.At, work, reg)
	if err != nil {
		return got, err
	}
	if err := from.warnOfCopy(ctx); err != nil {
		return got, err
	}
	from.warnOfFuture()
	from.warnOfRestore()
	from.warnOfDiscarded()
	if err := os.Mkdir(e.Dir, 0o711); err != nil {
		return got, fmt.Errorf("%w; name a directory that does not exist yet", err)
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, h.removeScratch(filepath.Join(e.Dir, "database")), os.RemoveAll(e.Dir))
		}
	}()
	defer os.RemoveAll(string(work))
	if err := errors.Join(os.Chmod(e.Dir, 0o711), os.Mkdir(string(work), 0o700)); err != nil { // PostgreSQL's user must get in
		return got, err
	}

	if user, err := command.As(h.Config.Postgres.User); err != nil || user.Do(func() error { _, err := os.Stat(string(work)); return err }) != nil {
		return got, fmt.Errorf("the user %s cannot reach %s; choose a directory below /var/tmp", h.Config.Postgres.User, e.Dir)
	}

	got.At = from.point.At
	var steps []step
	if e.Table == "" || e.Path != "" { // first, because the standbys may prune their versions
		got.Files = filepath.Join(e.Dir, "files")
		steps = append(steps, step{"restore the files", func(ctx context.Context) error { return from.extractFiles(ctx, e, &got) }})
	}
	if e.wantsDatabase() {
		steps = append(steps, step{"restore the database", func(ctx context.Context) error { return from.extractDatabase(ctx, e, &got) }})
	}
	for _, s := range steps {
		if err := h.runStep(ctx, s); err != nil {
			return got, err
		}
	}
	return got, nil
}

func (p *past) extractDatabase(ctx context.Context, e Extract, got *Extracted) error {
	pg, err := p.postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	dir := filepath.Join(e.Dir, "database")
	scratch, _, err := p.recover(ctx, pg, dir, 0)
	if err != nil {
		return err
	}
	defer scratch.Close()
	if e.Table == "" {
		got.Database = dir
		return scratch.MakeStandalone()
	}

	got.Table = filepath.Join(e.Dir, "table.sql")
	sql, err := os.OpenFile(got.Table, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(scratch.DumpTable(ctx, e.Database, e.Table, sql), sql.Close(), pg.RemoveScratch(dir))
}

func (p *past) extractFiles(ctx context.Context, e Extract, got *Extracted) error {
	only, dir := e.Path, got.Files
	p.warnOfHeld(ctx)
	files, err := p.files(ctx)
	if err != nil {
		return err
	}
	p.warnOfLostVersions()
	if files = slices.DeleteFunc(files, func(f cluster.FileVersion) bool { return !only.Contains(f.Path) }); len(files) == 0 && only != "" {
		return fmt.Errorf("%q did not exist at that time, or is in no backup", only)
	}
	if names := slices.DeleteFunc(p.inDoubt, func(name cluster.FilePath) bool { return !only.Contains(name) }); len(names) > 0 {
		got.InDoubt = filepath.Join(e.Dir, "in-doubt.txt")
		if err := writeNames(got.InDoubt, names); err != nil {
			return err
		}
	}
	skipped, err := p.fill(ctx, p.work, p, files)
	if err = cmp.Or(err, os.Mkdir(dir, 0o700)); err != nil {
		return err
	}
	if len(skipped) > 0 {
		got.Damaged = filepath.Join(e.Dir, "damaged.txt")
		if err := writeNames(got.Damaged, skipped); err != nil {
			return err
		}
	}
	changes := backups.Changes{Write: files}.Without(skipped)
	if err := checkRoom(dir, changes, p.work); err != nil {
		return err
	}
	return install(dir, changes, p.work, string(p.work), p.Show.Tick)
}

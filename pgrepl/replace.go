package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/gofrs/flock"
)

// CheckReplaceable fails if Replace could not rename the data directory.
func (cp *Copier) CheckReplaceable() error {
	if isMountRoot(cp.cfg.DataDir) {
		return fmt.Errorf("the data directory %s is a mount point, so a restore cannot replace it; mount that disk above it, "+
			`see "Move the database to another disk" in docs/guides/maintenance.md`, cp.cfg.DataDir)
	}
	return nil
}

// Replace makes a prepared directory the data directory, and keeps the present one under another
// name. It calls stop to stop the server, which cannot start again until Replace succeeds. It is
// safe to repeat after a crash at any point.
func (cp *Copier) Replace(ctx context.Context, with, keepAs string, stop func() error) (err error) {
	defer wrap(&err, "replace the data directory")
	if !exists(with) && !cp.IsReplaced(with, keepAs) {
		return fmt.Errorf("%s is missing", with)
	}
	if err := cp.keepStopped(stop); err != nil {
		return err
	}
	unlock, err := cp.data.lock()
	if err != nil {
		return err
	}
	defer unlock()
	dir := cp.cfg.DataDir
	if !cp.IsReplaced(with, keepAs) {
		if cp.data.postmaster() != 0 {
			return ErrRunning
		}
		if err := cp.user.rename(dir, keepAs); err != nil && !isMissing(err) {
			return err
		}
		if err := cp.user.rename(with, dir); err != nil {
			return err
		}
		if err := syncDir(filepath.Dir(dir)); err != nil {
			return err
		}
	}
	if err := killServerIn(ctx, keepAs); err != nil { // see swapIn
		return fmt.Errorf("kill the server in %s: %w", keepAs, err)
	}
	if err := cp.user.remove(rewindMark(dir), completeMark(dir)); err != nil || !cp.cfg.isPrepared() {
		return err
	}
	if _, err := cp.settings.change(ctx, func(d *dynamic) { d.conninfo, d.slot = "", "" }); err != nil && !errors.Is(err, ErrNotRunning) {
		return err
	}
	if err := cp.data.ensureAutoConf(); err != nil {
		return err
	}
	if err := cp.settings.RaiseLimits(ctx); err != nil {
		return err
	}
	return cp.data.MarkComplete(ctx)
}

// keepStopped stops the server, which releases its lock, and keeps it from starting again.
func (cp *Copier) keepStopped(stop func() error) error {
	unlock, err := cp.data.lockWith((*flock.Flock).TryRLock)
	if err != nil {
		return err
	}
	defer unlock()
	if err := cp.user.writeFile(rewindMark(cp.cfg.DataDir), "a restore is replacing the data directory\n", 0o644); err != nil {
		return err
	}
	return stop()
}

// IsReplaced reports whether Replace has moved both directories.
func (cp *Copier) IsReplaced(with, keepAs string) bool {
	return !exists(with) && exists(keepAs) && exists(cp.cfg.DataDir)
}

// Seed is Clone without the copy over the network. fill restores a backup into a new directory.
func (cp *Copier) Seed(ctx context.Context, from Upstream, fill func(dir string) error) (err error) {
	defer wrap(&err, "restore a standby of %s", from)
	unlock, err := cp.data.lock()
	if err != nil {
		return err
	}
	defer unlock()
	temp := cloneDir(cp.cfg.DataDir)
	if err := fill(temp); err != nil {
		return errors.Join(err, cp.user.removeScratch(temp))
	}
	if id, err := cp.user.systemID(temp); err != nil || id != from.SystemID {
		return cmp.Or(err, fmt.Errorf("%w: the backup has system identifier %s and the cluster %s", ErrForeign, id, from.SystemID))
	}
	if err := cp.user.writeFile(filepath.Join(temp, standbySignal), "", 0o600); err != nil {
		return err
	}
	if err := cp.swapIn(ctx, temp); err != nil {
		return err
	}
	return cp.finishCopy(ctx, from)
}

package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
)

// Copier brings the data directory of a stopped server in line with another node, by a clone or a
// rewind.
type Copier struct {
	cfg      *Config
	user     *systemUser
	data     *DataDir
	settings *Settings
}

// Clone replaces the data directory with a copy from a primary or a standby, and configures it to
// follow that upstream. The server must be stopped. progress may be nil.
//
// Clone makes the copy next to the data directory, checks it and the configuration, and swaps it in
// atomically. The previous directory becomes DATADIR.old-TIME, of which the two newest are kept. A
// directory that SetAside recorded is kept permanently, and so is another database.
//
// A clone that fails before the swap leaves the data directory as it is. The next clone removes the
// copy of a failed one, also if it was swapped in.
//
// It returns ErrRunning, ErrBusy, ErrNoSpace, or ErrForeign if the upstream's system identifier is
// not from.SystemID.
func (cp *Copier) Clone(ctx context.Context, from Upstream, progress func(string)) (err error) {
	defer wrap(&err, "clone %s", from)
	unlock, err := cp.data.lock()
	if err != nil {
		return err
	}
	defer unlock()
	if progress == nil {
		progress = func(string) {}
	}
	if cp.data.postmaster() != 0 {
		return ErrRunning
	}
	src, err := cp.querySource(ctx, from)
	if err != nil {
		return err
	}
	if isMountRoot(cp.cfg.DataDir) {
		return fmt.Errorf("%s is a mount point, so a clone cannot replace it; mount the disk on a folder above it", cp.cfg.DataDir)
	}
	// Test the configuration before the long copy. Our own folder has no postgresql.auto.conf.
	if err := cp.settings.prepareFor(ctx, cp.cfg.own("")); err != nil {
		return err
	}
	temp := cloneDir(cp.cfg.DataDir)
	if err := cp.removeLeftovers(temp, src.systemID); err != nil {
		return fmt.Errorf("remove the leftovers of an earlier clone: %w", err)
	}
	if err := cp.checkRoom(src.size); err != nil {
		return err
	}
	if err := cp.user.makeDir(temp, 0o700); err != nil {
		return err
	}
	if err := cp.copyFrom(ctx, from, temp, src, progress); err != nil {
		return errors.Join(err, cp.user.removeAll(temp))
	}
	if err := cp.swapIn(ctx, temp); err != nil {
		return err
	}
	if err := cp.finishCopy(ctx, from); err != nil {
		return err
	}
	progress("the clone is complete")
	if err := cp.data.prune(); err != nil { // after an error, the caller would clone again
		cp.cfg.Logger.Warn("cannot delete an earlier data directory; delete it by hand", "error", err)
	}
	return nil
}

// isMountRoot reports whether something is mounted on dir, so that dir cannot be renamed. Unlike
// isOtherDevice, it is true for a bind mount, and false for a subvolume.
func isMountRoot(dir string) bool {
	var st unix.Statx_t
	return unix.Statx(unix.AT_FDCWD, dir, unix.AT_SYMLINK_NOFOLLOW, 0, &st) == nil && st.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0
}

// removeLeftovers deletes temp. It also deletes a data directory that an unfinished clone of this
// database has swapped in. Otherwise each attempt would leave another old directory.
func (cp *Copier) removeLeftovers(temp, systemID string) error {
	dir := cp.cfg.DataDir
	if err := cp.user.removeAll(temp); err != nil || exists(completeMark(dir)) || !cp.user.isUnusedClone(dir) || cp.data.SystemID() != systemID {
		return err
	}
	if err := cp.user.rename(dir, temp); err != nil { // so that a crash leaves no part of it in place
		return err
	}
	return cp.user.removeAll(temp)
}

// isUnusedClone reports whether Clone made dir, and no server has run on it. A server renames
// backup_label before it replays any WAL.
func (u *systemUser) isUnusedClone(dir string) bool {
	label, _ := u.ReadFile(filepath.Join(dir, "backup_label"))
	return strings.Contains(string(label), "\nLABEL: "+cluster.CloneName+"\n")
}

// progressLine matches the progress reports of pg_basebackup and pg_rewind.
var progressLine = regexp.MustCompile(`^\d+/\d+ kB \(`)

// copyFrom takes a base backup into temp and durably marks it as a standby.
func (cp *Copier) copyFrom(ctx context.Context, from Upstream, temp string, src source, progress func(string)) error {
	progress(fmt.Sprintf("copying up to %s from %s", megabytes(src.size), from))
	argv := []string{cp.cfg.bin("pg_basebackup"), "--pgdata=" + temp, "--dbname=" + cp.cfg.conninfo(from, setting{"application_name", cluster.CloneName}),
		"--wal-method=stream", "--slot=" + SlotName(from.FencingToken, cp.cfg.NodeName), "--label=" + cluster.CloneName,
		"--checkpoint=fast", "--progress", "--no-password",
		"--no-manifest"} // the source would build it in a temporary file, which temp_file_limit may forbid
	if rate := cp.cfg.CloneMBPerSecond; rate > 0 {
		argv = append(argv, fmt.Sprintf("--max-rate=%.0fk", rate*1024))
	}
	_, err := cp.user.Run(ctx, command.Op{
		Label: "copy the database", Argv: argv,
		Env:  []string{"PGOPTIONS=-c statement_timeout=0 -c wal_sender_timeout=60s"},
		Line: progress, Noise: progressLine,
	})
	if err != nil {
		return cp.copyError(err, src.size)
	}
	control, err := cp.data.controlData(ctx, temp)
	if err != nil {
		return err
	}
	if control.SystemID != src.systemID {
		return fmt.Errorf("%w: the copy has system identifier %s and its source %s", ErrForeign, control.SystemID, src.systemID)
	}
	signal := filepath.Join(temp, standbySignal)
	if err := cp.user.writeFile(signal, "", 0o600); err != nil {
		return err
	}
	return ctx.Err()
}

// copyError wraps the error of a base backup in ErrNoSpace if the disk was full.
func (cp *Copier) copyError(err error, size int64) error {
	var failed *command.Error
	if errors.As(err, &failed) && strings.Contains(failed.Output, "No space left on device") {
		return fmt.Errorf("%w: %s are needed at %s; the current data directory is kept until the clone is complete: %w",
			ErrNoSpace, megabytes(size+headroom), filepath.Dir(cp.cfg.DataDir), err)
	}
	return err
}

// swapIn replaces the data directory with a finished clone. The lock keeps the server's unit from
// starting, but not a server outside it. swapIn returns ErrRunning if such a server runs, and kills
// one that starts after that check.
func (cp *Copier) swapIn(ctx context.Context, temp string) error {
	if err := cp.checkSettings(ctx, temp); err != nil {
		return errors.Join(err, cp.user.removeAll(temp))
	}
	if cp.data.postmaster() != 0 {
		return errors.Join(ErrRunning, cp.user.removeAll(temp))
	}
	var old string
	if err := cp.user.Do(func() (err error) { old, err = cp.exchange(temp); return err }); err != nil {
		return err
	}
	if old != "" {
		if err := killServerIn(ctx, old); err != nil {
			return fmt.Errorf("kill the server in %s: %w", old, err)
		}
		if err := cp.user.Do(func() error { return ReleaseMemory(old) }); err != nil {
			cp.cfg.Logger.Warn("could not release the shared memory of the old server", "error", err)
		}
	}
	return cp.user.Do(func() error { return syncDir(filepath.Dir(cp.cfg.DataDir)) })
}

// checkSettings fails if this node cannot run with the ALTER SYSTEM settings of a copy. It first
// removes those that understudy manages.
func (cp *Copier) checkSettings(ctx context.Context, temp string) error {
	cfg := *cp.cfg
	cfg.DataDir = temp
	if err := (&DataDir{cfg: &cfg, user: cp.user}).resetOverridden(); err != nil {
		return err
	}
	return cp.settings.prepareFor(ctx, temp)
}

// exchange puts temp in place, and returns the new name of the data directory, if there was one. It
// renames temp to that name first, and then exchanges the two. So a crash never leaves a complete
// directory under the temporary name, which the next clone deletes.
func (cp *Copier) exchange(temp string) (old string, err error) {
	defer wrap(&err, "put the clone in place")
	if err := cp.user.remove(completeMark(cp.cfg.DataDir)); err != nil {
		return "", err
	}
	if !exists(cp.cfg.DataDir) {
		return "", os.Rename(temp, cp.cfg.DataDir)
	}
	if old, err = cp.user.replacedDir(cp.cfg.DataDir, time.Now()); err != nil {
		return "", err
	}
	if err := os.Rename(temp, old); err != nil {
		return "", err
	}
	if err := syncDir(filepath.Dir(old)); err != nil {
		return "", err
	}
	err = unix.Renameat2(unix.AT_FDCWD, old, unix.AT_FDCWD, cp.cfg.DataDir, unix.RENAME_EXCHANGE)
	if errors.Is(err, syscall.EINVAL) || errors.Is(err, syscall.ENOSYS) {
		err = renameBoth(old, cp.cfg.DataDir) // the file system has no atomic exchange
	}
	if err != nil && cp.user.isUnusedClone(old) {
		err = errors.Join(err, os.RemoveAll(old))
	}
	return old, err
}

// renameBoth exchanges two directories in three steps.
func renameBoth(a, b string) error {
	if err := os.Rename(b, a+".was"); err != nil {
		return err
	}
	if err := os.Rename(a, b); err != nil {
		return err
	}
	return os.Rename(a+".was", a)
}

// finishCopy completes a clone or a rewind. Afterwards the data directory follows from, has the
// required limits, may start, and may be elected.
func (cp *Copier) finishCopy(ctx context.Context, from Upstream) error {
	if _, err := cp.settings.change(ctx, func(d *dynamic) { cp.cfg.setUpstream(d, from) }); err != nil && !errors.Is(err, ErrNotRunning) {
		return err
	}
	if err := cp.data.ensureAutoConf(); err != nil {
		return err
	}
	if err := cp.data.resetListenAddresses(); err != nil {
		return err
	}
	// Rejected Parameters must not spoil a finished rewind. The old settings are checked next.
	if err := cp.settings.prepareFor(ctx, cp.cfg.DataDir); err != nil {
		cp.cfg.Logger.Warn("PostgreSQL keeps its old settings", "error", err)
		if err := cp.settings.checkStatic(ctx, cp.cfg.DataDir); err != nil {
			return err
		}
	}
	if err := cp.settings.fitToData(ctx); err != nil {
		return err
	}
	// The copy may include the source's own aside mark.
	if err := cp.user.remove(rewindMark(cp.cfg.DataDir), asideMark(cp.cfg.DataDir)); err != nil {
		return err
	}
	if err := syncDir(filepath.Dir(cp.cfg.DataDir)); err != nil {
		return err
	}
	return cp.data.MarkComplete(ctx)
}

// checkRoom fails with ErrNoSpace if a clone of this size does not fit beside the data directory.
func (cp *Copier) checkRoom(size int64) error {
	err := requireFree(filepath.Dir(cp.cfg.DataDir), size+headroom)
	if errors.Is(err, ErrNoSpace) {
		return fmt.Errorf("%w; the current data directory is kept until the clone is complete", err)
	}
	return err
}

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"
)

// diskSize leaves room for a database, a clone beside it, and the WAL of both.
const diskSize = 4 << 30

// disk is an ext4 file system in a sparse file. Tests can fill it and cut its power.
type disk struct{ image, dir string }

// disks are mounted in order.
type disks []disk

// disksOf returns the disks of a node: one for Consul, understudy's state and the application's
// files, and one for the database. Logs are on neither, so they survive a power cut.
func disksOf(root string) disks {
	return disks{{filepath.Join(root, "state.img"), filepath.Join(root, "var/lib")}, databaseDisk(root)}
}

func databaseDisk(root string) disk {
	return disk{filepath.Join(root, "database.img"), filepath.Join(root, "var/lib/postgresql")}
}

// create formats and mounts the disks.
func (all disks) create(ctx context.Context) error {
	for _, d := range all {
		if err := os.MkdirAll(filepath.Dir(d.image), 0o755); err != nil {
			return err
		}
		if err := execute(ctx, "mkfs.ext4", "-q", "-m", "0", d.image, fmt.Sprint(diskSize>>10, "k")); err != nil {
			return err
		}
	}
	return all.mount(ctx)
}

func (all disks) mount(ctx context.Context) error {
	for _, d := range all {
		if err := os.MkdirAll(d.dir, 0o755); err != nil {
			return err
		}
		if err := d.mount(ctx); err != nil {
			return err
		}
	}
	return nil
}

// mount uses a new loop device. "mount -o loop" would reuse the one from before a power cut, with
// its dead file system, if another process has copied the mount into a namespace meanwhile.
func (d disk) mount(ctx context.Context) error {
	// Without noauto_da_alloc, ext4 covers for programs that rename a file before they sync it.
	// A device that is in use is detached when it is unmounted.
	const script = `device=$(losetup --find --show "$1") || exit
trap 'losetup --detach "$device"' EXIT
mount -o discard,noinit_itable,noauto_da_alloc "$device" "$2"`
	return execute(ctx, "sh", "-c", script, "sh", d.image, d.dir)
}

// unmount skips disks that are not mounted.
func (all disks) unmount() error {
	for _, d := range slices.Backward(all) {
		err := unix.Unmount(d.dir, 0)
		if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("unmount %s: %w", d.dir, err)
		}
	}
	return nil
}

func (all disks) sync() error { return all.each("sync", unix.Syncfs) }

// cutPower drops all writes that have not reached the disks, and mounts the disks again. No
// process may use them.
func (all disks) cutPower(ctx context.Context) error {
	// EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH of linux/ext4.h.
	const shutdown, noFlush = 0x8004587d, 2
	if err := all.each("shut down", func(fd int) error { return unix.IoctlSetPointerInt(fd, shutdown, noFlush) }); err != nil {
		return err
	}
	if err := all.unmount(); err != nil {
		return err
	}
	return all.mount(ctx)
}

func (all disks) each(what string, do func(fd int) error) error {
	for _, d := range slices.Backward(all) {
		if err := d.with(do); err != nil {
			return fmt.Errorf("%s %s: %w", what, d.dir, err)
		}
	}
	return nil
}

// with calls do with the disk's root. It fails if the disk is not mounted, because do would then
// act on the machine's own file system.
func (d disk) with(do func(fd int) error) error {
	fd, err := unix.Open(d.dir, unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	var own, parent unix.Stat_t
	if err := errors.Join(unix.Fstat(fd, &own), unix.Stat(filepath.Dir(d.dir), &parent)); err != nil {
		return err
	}
	if own.Dev == parent.Dev {
		return errors.New("not mounted")
	}
	return do(fd)
}

func (d disk) ballast() string { return filepath.Join(d.dir, "ballast") }

// fill leaves no room on the disk.
func (d disk) fill() error {
	f, err := os.Create(d.ballast())
	if err != nil {
		return fmt.Errorf("fill disk: %w", err)
	}
	defer f.Close()
	// ext4 keeps what it has allocated after ENOSPC.
	if err := unix.Fallocate(int(f.Fd()), 0, 0, diskSize); err != nil && !errors.Is(err, unix.ENOSPC) {
		return fmt.Errorf("fill disk: %w", err)
	}
	return nil
}

// empty undoes fill.
func (d disk) empty() error {
	if err := os.RemoveAll(d.ballast()); err != nil {
		return fmt.Errorf("empty disk: %w", err)
	}
	return d.with(unix.Fsync) // otherwise a power cut restores the ballast
}

func execute(ctx context.Context, name string, args ...string) error {
	if out, err := exec.CommandContext(ctx, name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, err, out)
	}
	return nil
}

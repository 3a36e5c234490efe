package lab

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
)

// errOn means that the machine must be switched off first.
var errOn = errors.New("the machine is on")

func (m *Machine) root() string  { return filepath.Join(m.dir, "root") }
func (m *Machine) upper() string { return filepath.Join(m.dir, "upper") }

// mountDisk gives the disk the machine's address and host name, and mounts it over the image.
func (m *Machine) mountDisk(ctx context.Context) error {
	work := filepath.Join(m.dir, "work")
	if err := errors.Join(os.MkdirAll(work, 0o755), os.MkdirAll(m.root(), 0o755)); err != nil {
		return err
	}
	network := fmt.Sprintf("[Match]\nName=host0\n\n[Network]\nAddress=%s\nGateway=%s\nLinkLocalAddressing=no\n",
		netip.PrefixFrom(m.Address, m.lab.prefix.Bits()), m.lab.prefix.Addr())
	for file, text := range map[string]string{
		"etc/systemd/network/10-host0.network": network,
		"etc/hostname":                         m.Name + "\n",
		"etc/hosts":                            "127.0.0.1 localhost\n127.0.1.1 " + m.Name + "\n",
	} {
		file = filepath.Join(m.upper(), file)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			return err
		}
	}
	options := fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", m.lab.image, m.upper(), work)
	_, err := run(ctx, "mount the disk", m.lab.inside("mount", "-t", "overlay", "overlay", "-o", options, m.root())...)
	return err
}

// Snapshot is a copy of a machine's disk. It is deleted with the lab.
type Snapshot struct{ dir string }

// Snapshot copies the disk of a machine that is off.
func (m *Machine) Snapshot(ctx context.Context) (Snapshot, error) {
	if m.initPID != 0 {
		return Snapshot{}, fmt.Errorf("take a snapshot of %s: %w", m.Name, errOn)
	}
	dir, err := os.MkdirTemp(m.lab.dir, "snapshot-")
	if err != nil {
		return Snapshot{}, err
	}
	_, err = run(ctx, "take a snapshot of "+m.Name, "cp", "--archive", "--no-target-directory", m.upper(), dir)
	return Snapshot{dir}, err
}

// Revert replaces the disk of a machine that is off. With another machine's snapshot it makes a
// clone, which keeps only its own address and host name.
func (m *Machine) Revert(ctx context.Context, s Snapshot) error {
	if m.initPID != 0 {
		return fmt.Errorf("revert %s: %w", m.Name, errOn)
	}
	for _, argv := range [][]string{
		m.lab.inside("umount", m.root()),
		{"rm", "--recursive", m.upper(), filepath.Join(m.dir, "work")},
		{"cp", "--archive", s.dir, m.upper()},
	} {
		if _, err := run(ctx, "revert "+m.Name, argv...); err != nil {
			return err
		}
	}
	return m.mountDisk(ctx)
}

package lab

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/prometheus/procfs"
)

// systemdGroups returns this process's control groups in the hierarchies that systemd uses: cgroup
// v2, and the named v1 hierarchy if it exists. A machine needs its own group in each. Otherwise two
// machines would mistake each other's units for their own.
func systemdGroups() ([]string, error) {
	self, err := procfs.Self()
	if err != nil {
		return nil, fmt.Errorf("find control groups: %w", err)
	}
	mounts, mountsErr := self.MountInfo()
	own, ownErr := self.Cgroups()
	if err := errors.Join(mountsErr, ownErr); err != nil {
		return nil, fmt.Errorf("find control groups: %w", err)
	}
	var groups []string
	for _, m := range mounts {
		var controllers string
		switch {
		case m.FSType == "cgroup2":
		case m.FSType == "cgroup" && m.SuperOptions["name"] == "systemd":
			controllers = "name=systemd"
		default:
			continue
		}
		if path, ok := groupPath(own, controllers); ok {
			groups = append(groups, filepath.Join(m.MountPoint, path))
		}
	}
	if len(groups) == 0 {
		return nil, errors.New("find control groups: neither version 2 nor systemd's of version 1 is mounted")
	}
	return groups, nil
}

// groupPath returns the group in the hierarchy with these controllers. Version 2 has none.
func groupPath(groups []procfs.Cgroup, controllers string) (string, bool) {
	for _, g := range groups {
		if strings.Join(g.Controllers, ",") == controllers {
			return g.Path, true
		}
	}
	return "", false
}

// makeGroups creates a group with this name below each of systemdGroups.
func makeGroups(name string) ([]string, error) {
	groups, err := systemdGroups()
	if err != nil {
		return nil, err
	}
	for i, parent := range groups {
		groups[i] = filepath.Join(parent, name)
		if err := os.Mkdir(groups[i], 0o755); err != nil && !errors.Is(err, fs.ErrExist) {
			return nil, fmt.Errorf("make control group: %w", err)
		}
	}
	return groups, nil
}

// dropGroups deletes groups recursively. It waits for processes that are still exiting, so success
// proves that none is left.
func dropGroups(ctx context.Context, groups []string) error {
	var problems []error
	for _, group := range groups {
		problems = append(problems, waitUntil(ctx, "no process is left in "+group, func() error { return dropGroup(group) }))
	}
	return errors.Join(problems...)
}

func dropGroup(group string) error {
	entries, err := os.ReadDir(group)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.IsDir() {
			if err := dropGroup(filepath.Join(group, e.Name())); err != nil {
				return err
			}
		}
	}
	if err := os.Remove(group); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

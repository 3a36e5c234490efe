package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/internal/wait"
)

// readDynamic reads the dynamic configuration from its file.
func (s *Server) readDynamic() (dynamic, error) {
	text, err := os.ReadFile(s.dynamicFile())
	if err != nil {
		return dynamic{}, fmt.Errorf("read dynamic configuration: %w", err)
	}
	return parseDynamic(string(text)), nil
}

// pending is a configuration change that the server may not have read yet. The zero value is a
// change that is already in effect.
type pending struct {
	generation int
	synced     <-chan error // receives the result of fsync
}

// change edits the dynamic configuration and requests a reload; waitApplied waits for it. Without a
// server it still writes the file, and the error wraps ErrNotRunning.
//
// It skips an edit that is already in effect. In an election every node sends each standby the same
// request, while writes wait.
func (s *Server) change(ctx context.Context, edit func(*dynamic)) (pending, error) {
	if s.isApplied(edit) && s.sql(ctx, "select") == nil {
		return pending{}, nil
	}
	generation, sync, err := s.edit(edit)
	if err != nil {
		return pending{}, err
	}
	// Sync in the background. The disk may be slow during a failover, and the server reads the file
	// from the page cache.
	synced := make(chan error, 1)
	go func() { synced <- sync() }()
	if err := s.reload(ctx); err != nil {
		return pending{}, errors.Join(err, <-synced)
	}
	return pending{generation, synced}, nil
}

// isApplied reports whether the result of edit is known to be in effect already.
func (s *Server) isApplied(edit func(*dynamic)) bool {
	s.conf.Lock()
	defer s.conf.Unlock()
	d, err := s.readDynamic()
	after := d
	edit(&after)
	return err == nil && after == d && d.generation == s.applied && s.checkOverridden() == nil
}

func (s *Server) edit(edit func(*dynamic)) (generation int, sync func() error, err error) {
	s.conf.Lock()
	defer s.conf.Unlock()
	if err := s.checkOverridden(); err != nil {
		return 0, nil, err
	}
	d, err := s.readDynamic()
	if err != nil {
		return 0, nil, err
	}
	d.generation++
	edit(&d)
	sync, err = s.replaceFile(s.dynamicFile(), d.text(), 0o640)
	return d.generation, sync, err
}

// waitApplied waits until the postmaster has reloaded its configuration, including pg_hba.conf, and
// the file is durable. A new session shows the new generation only after that reload. By then the
// postmaster has signaled all its processes.
func (s *Server) waitApplied(ctx context.Context, p pending) error {
	if p == (pending{}) {
		return nil
	}
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		c, err := s.connect(ctx)
		if err != nil {
			return false, err
		}
		defer discard(c)
		var got string
		if err := c.QueryRow(ctx, "select coalesce(current_setting($1, true), '')", generationSetting).Scan(&got); err != nil {
			return false, err
		}
		n, _ := strconv.Atoi(got)
		return n >= p.generation, nil
	})
	if err != nil {
		return err
	}
	select {
	case err := <-p.synced:
		if err == nil {
			s.conf.Lock()
			s.applied = max(s.applied, p.generation)
			s.conf.Unlock()
		}
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// reload asks the server to reload its configuration, by SQL or else by signal. It does not wait
// for the reload.
func (s *Server) reload(ctx context.Context) error {
	err := s.sql(ctx, "select pg_reload_conf()")
	if err == nil {
		return nil
	}
	pid := s.postmaster()
	if pid == 0 {
		return fmt.Errorf("reload configuration: %w", ErrNotRunning)
	}
	if err := syscall.Kill(pid, syscall.SIGHUP); err != nil {
		return fmt.Errorf("reload configuration: signal postmaster %d: %w", pid, err)
	}
	return nil
}

// postmaster returns the PID of the server on the data directory, or 0. It verifies the PID in
// postmaster.pid, which another process may have reused.
func (s *Server) postmaster() int {
	text, err := os.ReadFile(filepath.Join(s.DataDir, "postmaster.pid"))
	if err != nil {
		return 0
	}
	first, _, _ := strings.Cut(string(text), "\n")
	pid, err := strconv.Atoi(strings.TrimSpace(first))
	if err != nil || pid <= 0 || !s.isOurs(pid) {
		return 0
	}
	return pid
}

// isOurs reports whether pid is a PostgreSQL process that runs in the data directory.
func (s *Server) isOurs(pid int) bool {
	process, err := procfs.NewProc(pid)
	if err != nil {
		return false
	}
	if name, _ := process.Comm(); name != "postgres" && name != "postmaster" {
		return false
	}
	// Compare inodes. The path that procfs reads may be that of another mount namespace.
	cwd, err1 := os.Stat(fmt.Sprintf("/proc/%d/cwd", pid))
	dir, err2 := os.Stat(s.DataDir)
	return err1 == nil && err2 == nil && os.SameFile(cwd, dir)
}

// pollInterval is for operations that take a few milliseconds and that block writes.
const pollInterval = 2 * time.Millisecond

// checkOverridden fails if postgresql.auto.conf contains one of our settings. That file overrides
// all others.
func (s *Server) checkOverridden() error {
	text, err := os.ReadFile(filepath.Join(s.DataDir, "postgresql.auto.conf"))
	if err != nil {
		return nil // no data directory yet
	}
	if name := overriddenIn(string(text)); name != "" {
		return fmt.Errorf("%w: %s in %s/postgresql.auto.conf; run ALTER SYSTEM RESET %s, or delete the line while the server is stopped",
			ErrOverridden, name, s.DataDir, name)
	}
	return nil
}

func overriddenIn(autoConf string) string {
	for line := range strings.Lines(autoConf) {
		name, _, _ := strings.Cut(strings.TrimSpace(line), "=")
		name = strings.ToLower(strings.TrimSpace(name))
		if slices.Contains(ownNames(), name) {
			return name
		}
	}
	return ""
}

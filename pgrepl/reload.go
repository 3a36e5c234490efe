package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Settings writes understudy's files in conf.d, and makes the server reload them.
type Settings struct {
	cfg      *Config
	user     *systemUser
	sessions *sessions
	data     *DataDir

	mu      sync.Mutex // held while the dynamic file is changed
	applied int        // last generation seen in effect; guarded by mu
	written *pending   // the last change; guarded by mu

	sharedLoaded atomic.Bool // the server is known to have read the shared file, or will at its start
	updateFailed atomic.Bool // UpdateStatic could not write new settings
}

// readDynamic reads the dynamic configuration from its file.
func (s *Settings) readDynamic() (dynamic, error) {
	text, err := s.user.ReadFile(s.cfg.dynamicFile())
	if err != nil {
		return dynamic{}, fmt.Errorf("read dynamic configuration: %w", err)
	}
	return parseDynamic(string(text)), nil
}

// pending is a configuration change that the server may not have read yet. nil is a change that is
// already in effect.
type pending struct {
	file   dynamic
	synced chan struct{} // closed after fsync
	err    error         // of fsync
}

func (p *pending) hasFailed() bool {
	select {
	case <-p.synced:
		return p.err != nil
	default:
		return false
	}
}

// change edits the dynamic configuration and requests a reload; waitApplied waits for it. Without a
// server it still writes the file, and the error wraps ErrNotRunning.
//
// It skips an edit that is already in effect. In an election every node sends each standby the same
// request, while writes wait.
func (s *Settings) change(ctx context.Context, edit func(*dynamic)) (*pending, error) {
	if s.isApplied(edit) && s.sessions.sql(ctx, "select") == nil {
		return nil, nil
	}
	p, err := s.edit(edit)
	if err != nil {
		return nil, err
	}
	if err := s.reload(ctx); err != nil {
		<-p.synced
		return nil, errors.Join(err, p.err)
	}
	return p, nil
}

// apply is change followed by waitApplied.
func (s *Settings) apply(ctx context.Context, edit func(*dynamic)) error {
	changed, err := s.change(ctx, edit)
	if err != nil {
		return err
	}
	return s.waitApplied(ctx, changed)
}

// forceReload is an edit that is never in effect already, so the server reads all its files again.
func forceReload(d *dynamic) { d.generation++ }

// reloadAll makes the server read all its files, and waits until it has.
func (s *Settings) reloadAll(ctx context.Context) error { return s.apply(ctx, forceReload) }

// isApplied reports whether the result of edit is known to be in effect already.
func (s *Settings) isApplied(edit func(*dynamic)) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	d, err := s.readDynamic()
	after := d
	edit(&after)
	return err == nil && after == d && d.generation == s.applied && s.data.checkOverridden() == nil
}

// edit writes the next generation of the file. A caller that repeats an unfinished change gets that
// change again. Otherwise it would never succeed on a disk that is slower than its timeout.
func (s *Settings) edit(edit func(*dynamic)) (*pending, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	isOverridden := s.data.checkOverridden() != nil
	if err := s.data.resetOverridden(); err != nil {
		return nil, err
	}
	d, err := s.readDynamic()
	if err != nil {
		return nil, err
	}
	before := d
	// An older copy has replaced the file. Its upstream and its quorum must not take effect.
	if s.written != nil && d.generation < s.written.file.generation {
		d = s.written.file
	}
	edit(&d)
	if p := s.written; p != nil && p.file == d && d == before && d.generation != s.applied && !p.hasFailed() && !isOverridden {
		return p, nil
	}
	d.generation++
	sync, err := s.user.replaceEvenIfFull(s.cfg.dynamicFile(), d.text(), 0o640)
	if err != nil {
		return nil, err
	}
	// Sync in the background. The disk may be slow during a failover, and the server reads the file
	// from the page cache.
	p := &pending{file: d, synced: make(chan struct{})}
	go func() { p.err = sync(); close(p.synced) }()
	s.written = p
	return p, nil
}

// waitApplied waits until the postmaster has reloaded its configuration, including pg_hba.conf, and
// the file is durable. A new session shows the new generation only after that reload. By then the
// postmaster has signaled all its processes.
func (s *Settings) waitApplied(ctx context.Context, p *pending) error {
	if p == nil {
		return nil
	}
	err := wait.Until(ctx, pollInterval, func() (bool, error) {
		c, err := s.sessions.connectEvenIfFull(ctx)
		if err != nil {
			return false, err
		}
		defer discard(c)
		var got string
		if err := simpleRow(ctx, c, "select coalesce(current_setting('"+generationSetting+"', true), '')", &got); err != nil {
			return false, err
		}
		n, _ := strconv.Atoi(got)
		return n >= p.file.generation, nil
	})
	if err != nil {
		return err
	}
	select {
	case <-p.synced:
		if p.err == nil {
			s.mu.Lock()
			s.applied = max(s.applied, p.file.generation)
			s.mu.Unlock()
		}
		return p.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// reload asks the server to reload its configuration, by SQL or else by signal. It does not wait
// for the reload.
func (s *Settings) reload(ctx context.Context) error {
	err := s.sessions.sql(ctx, "select pg_reload_conf()")
	if err == nil {
		return nil
	}
	pid := s.data.postmaster()
	if pid == 0 {
		return fmt.Errorf("reload configuration: %w", ErrNotRunning)
	}
	if err := syscall.Kill(pid, syscall.SIGHUP); err != nil {
		return fmt.Errorf("reload configuration: signal postmaster %d: %w", pid, err)
	}
	return nil
}

// pollInterval is for operations that take a few milliseconds and that block writes.
const pollInterval = 2 * time.Millisecond

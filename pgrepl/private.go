package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/internal/command"
)

// privatePrefix begins the name of a private server's folder, which is on its command line.
const privatePrefix = "understudy-private-"

// private is a server that only understudy can reach. It has no TCP port, its own socket folder,
// and no background workers.
type private struct {
	dir      string // holds the socket
	data     *DataDir
	sessions *sessions
	stop     context.CancelFunc
	done     chan error // receives the result of the process
}

// startPrivate starts the stopped server as a primary on its current timeline, because logical
// decoding needs a primary before PostgreSQL 16. The server runs crash recovery and may write WAL,
// so the directory cannot follow another node afterwards without a rewind.
func startPrivate(ctx context.Context, data *DataDir, sessions *sessions) (*private, error) {
	if err := data.checkCopyFinished(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(data.user.tempDir(), privatePrefix)
	if err != nil {
		return nil, fmt.Errorf("create folder: %w", err)
	}
	p := &private{dir: dir, data: data, sessions: sessions, done: make(chan error, 1)}
	if err := p.start(ctx); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	return p, nil
}

// checkCopyFinished fails for the result of a rewind or a clone that cannot start as a primary.
func (d *DataDir) checkCopyFinished() error {
	if exists(rewindMark(d.cfg.DataDir)) {
		return ErrRewinding
	}
	if exists(filepath.Join(d.cfg.DataDir, "backup_label")) {
		return fmt.Errorf("%w: it is a copy that was never started", ErrRecovering)
	}
	return nil
}

func (p *private) start(ctx context.Context) error {
	cfg, user := p.data.cfg, p.data.user
	hba := filepath.Join(p.dir, "pg_hba.conf")
	if err := user.Own(p.dir); err != nil {
		return fmt.Errorf("create folder: %w", err)
	}
	if err := user.writeFile(hba, fmt.Sprintf("local all %s peer map=%s\n", AdminRole, localMap), 0o600); err != nil {
		return err
	}
	// The signal file would make it a standby. The server's unit creates the file again.
	if err := user.remove(filepath.Join(cfg.DataDir, standbySignal)); err != nil {
		return err
	}
	argv := []string{cfg.bin("postgres"), "-D", cfg.DataDir, "-c", "config_file=" + cfg.ConfigFile}
	for _, set := range []setting{
		{"listen_addresses", ""}, {"unix_socket_directories", p.dir}, {"hba_file", hba}, {"ident_file", cfg.own("pg_ident.conf")},
		{"ssl", "off"}, {"archive_mode", "off"}, {"synchronous_standby_names", ""}, {"max_slot_wal_keep_size", "-1"},
		{"autovacuum", "off"}, {"max_worker_processes", "0"}, {"max_logical_replication_workers", "0"},
		{"logging_collector", "off"}, {"log_destination", "stderr"},
	} {
		argv = append(argv, "-c", set.name+"="+set.value)
	}
	// Without archive_mode, a checkpoint would remove the segments that are not archived yet. If there
	// are none, it may free space.
	if ready, _ := cfg.readyFiles(); len(ready) > 0 {
		argv = append(argv, "-c", "wal_keep_size=1TB")
	}
	ctx, p.stop = context.WithCancel(ctx)
	go func() {
		_, err := user.Run(ctx, command.Op{Label: "run the server privately", Argv: argv})
		p.done <- err
	}()
	return p.waitReady(ctx)
}

// errNoRole means that AdminRole was never created, or has been dropped.
var errNoRole = errors.New("the role " + AdminRole + " does not exist")

func hasNoRole(err error) bool { return hasState(err, invalidAuthorization) }

// waitReady waits until the server accepts a session. Crash recovery may take a while.
func (p *private) waitReady(ctx context.Context) error {
	for {
		c, err := p.connect(ctx, "postgres")
		if err == nil {
			discard(c)
			return nil
		}
		if hasNoRole(err) {
			return errors.Join(errNoRole, p.end())
		}
		select {
		case err := <-p.done:
			p.stop()
			return fmt.Errorf("the server ended: %w", err)
		case <-ctx.Done():
			return errors.Join(fmt.Errorf("%w: %w", ctx.Err(), err), p.end())
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (p *private) connect(ctx context.Context, database string) (*pgx.Conn, error) {
	return p.sessions.connectTo(ctx, p.dir, database)
}

// end shuts the server down and waits for it to exit.
func (p *private) end() error {
	defer p.stop()
	if pid := p.data.postmaster(); pid != 0 {
		if err := syscall.Kill(pid, syscall.SIGINT); err != nil && !errors.Is(err, syscall.ESRCH) {
			return fmt.Errorf("stop the private server: %w", err)
		}
	}
	if err := <-p.done; err != nil && !errors.Is(err, context.Canceled) {
		return fmt.Errorf("stop the private server: %w", err)
	}
	return os.RemoveAll(p.dir)
}

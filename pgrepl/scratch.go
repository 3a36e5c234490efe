package pgrepl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// Scratch is a second data directory, into which a backup is restored. Its server has no TCP port,
// and none of the host's configuration. It runs only during a method.
type Scratch struct {
	*Server         // with the scratch directory, and a socket of its own
	host    *Server // the real one
	user    *systemUser
}

// NewScratch creates an empty scratch directory, and deletes what was there. The caller must call
// Close. size is how much the directory will hold at first; WatchSpace limits its growth.
func (s *Server) NewScratch(dir string, size int64) (*Scratch, error) {
	user := s.Data.user
	if err := s.RemoveScratch(dir); err != nil {
		return nil, err
	}
	// The real server may share this disk. If that were full, its storage check would fail.
	err := requireFree(filepath.Dir(dir), size+size/10+headroom)
	if err != nil {
		return nil, err
	}
	create := user.giveDir
	if s.isBesideDataDir(dir) {
		create = user.makeDir
	}
	if err := create(dir, 0o700); err != nil {
		return nil, err
	}
	c := s.Config
	if c.SocketDir, err = os.MkdirTemp(user.tempDir(), "understudy-scratch-"); err != nil {
		return nil, err
	}
	c.DataDir, c.ConfigFile = dir, filepath.Join(c.SocketDir, "postgresql.conf")
	scratch := &Scratch{assemble(c, user), s, user}
	return scratch, errors.Join(user.Own(c.SocketDir), scratch.writeConf(c.SocketDir, ""))
}

// tempDir returns a directory for temporary files that PostgreSQL's user can enter. The TMPDIR of
// an operator's command may be closed to that user, as with libpam-tmpdir.
func (u *systemUser) tempDir() string {
	dir := os.TempDir()
	if u.Do(func() error { _, err := os.Stat(dir + "/."); return err }) != nil {
		return "/tmp"
	}
	return dir
}

// RemoveScratch deletes a scratch directory, also that of a killed process.
func (s *Server) RemoveScratch(dir string) error {
	if s.isBesideDataDir(dir) {
		return s.Data.user.removeScratch(dir)
	}
	s.Data.user.releaseMemory(dir)
	return os.RemoveAll(dir) // PostgreSQL's user cannot write to the parent
}

// isBesideDataDir reports whether dir is in the folder that PostgreSQL's user controls.
func (s *Server) isBesideDataDir(dir string) bool {
	return filepath.Dir(dir) == filepath.Dir(s.DataDir)
}

func (u *systemUser) removeScratch(dir string) error {
	u.releaseMemory(dir)
	return u.removeAll(dir)
}

// releaseMemory is ReleaseMemory as PostgreSQL's user. There is none unless a server was killed.
func (u *systemUser) releaseMemory(dir string) {
	_ = u.Do(func() error { return ReleaseMemory(dir) })
}

// Close frees all but the directory.
func (s *Scratch) Close() {
	s.Server.Close()
	_ = os.RemoveAll(s.SocketDir)
}

// writeConf writes configuration files that let in whoever can open the socket.
func (s *Scratch) writeConf(dir, settings string) error {
	return errors.Join(s.write(filepath.Join(dir, "postgresql.conf"), settings),
		s.write(filepath.Join(dir, "pg_hba.conf"), "local all all trust\n"), s.write(filepath.Join(dir, "pg_ident.conf"), ""))
}

// write replaces a link, which PostgreSQL's user may have put into the directory.
func (s *Scratch) write(file, text string) error {
	return s.user.writeFile(file, text, 0o600)
}

// MakeStandalone configures the directory for pg_ctl. Its socket will be inside it.
func (s *Scratch) MakeStandalone() error {
	return errors.Join(s.write(filepath.Join(s.DataDir, "postgresql.auto.conf"), ""),
		s.writeConf(s.DataDir, anySegmentSizeConf+fmt.Sprintf("listen_addresses = ''\nunix_socket_directories = %s\nwal_level = logical\n"+
			"max_replication_slots = 100\nmax_prepared_transactions = 100\nmax_logical_replication_workers = 0\n", confQuote(s.DataDir))))
}

// spaceInterval is how often WatchSpace measures. The storage check fails 192 MB below headroom,
// and a server must not write that much between two measurements.
const spaceInterval = 20 * time.Millisecond

// WatchSpace calls work, which writes to the directory. If the disk's free space falls below
// headroom, it cancels work and returns ErrNoSpace. The caller must then remove the directory.
func (s *Scratch) WatchSpace(ctx context.Context, work func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	parent := filepath.Dir(s.DataDir)
	go func() {
		cancel(wait.Until(ctx, spaceInterval, func() (bool, error) {
			if free, err := freeSpace(parent); err == nil && free < headroom {
				return true, fmt.Errorf("%w: stopped because less than %s were left at %s. "+
					"Make room there for a whole copy of the database and its WAL, and try again", ErrNoSpace, megabytes(headroom), parent)
			}
			return false, nil
		}))
	}()
	err := work(ctx)
	if cause := context.Cause(ctx); errors.Is(cause, ErrNoSpace) {
		return cause // even if err is nil, because work may have been cut short
	}
	return err
}

// run starts the server, calls do once it accepts sessions, and shuts it down. Without do it waits
// until the server ends by itself. Settings on the command line override ALTER SYSTEM.
func (s *Scratch) run(ctx context.Context, op command.Op, settings []setting, do func() error) error {
	op.Stop = syscall.SIGQUIT // an immediate shutdown; after SIGTERM, the sessions continue to write
	return s.WatchSpace(ctx, func(ctx context.Context) error { return s.runUnwatched(ctx, op, settings, do) })
}

func (s *Scratch) runUnwatched(ctx context.Context, op command.Op, settings []setting, do func() error) error {
	control, err := s.Data.ControlData(ctx)
	if err != nil {
		return err
	}
	own, _ := s.host.Data.ControlData(ctx) // the limits may have been raised since the backup
	for name, n := range control.limits {
		settings = append(settings, setting{name, strconv.Itoa(max(n, own.limits[name]))})
	}
	// PostgreSQL's defaults, unless they are less than two segments. It would refuse to start.
	for name, size := range map[string]wal.LSN{"min_wal_size": 80 << 20, "max_wal_size": 1 << 30} {
		settings = append(settings, setting{name, fmt.Sprintf("%dB", uint64(max(size, 2*control.SegmentSize)))})
	}
	op.Argv = []string{s.bin("postgres"), "-D", s.DataDir, "-c", "config_file=" + s.ConfigFile}
	for _, set := range append([]setting{
		{"listen_addresses", ""}, {"port", strconv.Itoa(s.Port)}, {"unix_socket_directories", s.SocketDir}, {"ssl", "off"},
		{"hba_file", filepath.Join(s.SocketDir, "pg_hba.conf")}, {"ident_file", filepath.Join(s.SocketDir, "pg_ident.conf")},
		{"wal_level", "logical"}, {"wal_log_hints", "on"}, {"track_commit_timestamp", "on"}, {"max_replication_slots", "100"},
		{"archive_mode", "off"}, {"wal_keep_size", "64MB"}, {"autovacuum", "off"}, {"max_logical_replication_workers", "0"},
		{"shared_buffers", "256MB"}, {"huge_pages", "off"}, {"shared_preload_libraries", ""}, {"restart_after_crash", "off"},
		{"logging_collector", "off"}, {"log_destination", "stderr"}, {"log_line_prefix", ""}, {"log_min_messages", "warning"},
		{"jit", "off"}, // the sandbox of a drill forbids it
		{"lc_messages", "C"}, {"log_timezone", "UTC"},
	}, settings...) {
		op.Argv = append(op.Argv, "-c", set.name+"="+set.value)
	}
	if do == nil {
		return s.serve(ctx, op)
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan error, 1)
	go func() {
		err := s.serve(ctx, op)
		cancel()
		ended <- err
	}()
	err = wait.Until(ctx, 50*time.Millisecond, func() (bool, error) { return s.ping(ctx) })
	if err == nil {
		err = do()
	} else if refusal(err) == nil {
		return cmp.Or(<-ended, errors.New("the server has ended too early"))
	}
	if refused := refusal(err); refused != nil && refused.Detail+refused.Hint != "" {
		err = fmt.Errorf("%w: %s", err, strings.TrimSpace(refused.Detail+" "+refused.Hint))
	}
	s.sessions.drain()
	if pid := s.Data.postmaster(); pid != 0 {
		_ = syscall.Kill(pid, syscall.SIGINT) // a fast shutdown; it may have ended just now
	}
	return errors.Join(err, <-ended)
}

// serve runs the server until it ends. It fails if ctx has ended, although a server that is told to
// stop exits with status 0.
func (s *Scratch) serve(ctx context.Context, op command.Op) error {
	_, err := s.user.Run(ctx, op)
	if err == nil && ctx.Err() != nil {
		return fmt.Errorf("%s: %w", op.Label, ctx.Err())
	}
	return err
}

// ping reports whether the server authenticates sessions. The role need not exist. It fails only
// if waiting does not help.
func (s *Scratch) ping(ctx context.Context) (isReady bool, err error) {
	switch err := s.sessions.sql(ctx, "select"); {
	case err == nil || hasNoRole(err):
		return true, nil
	case refusal(err) != nil:
		return false, err
	}
	return false, nil
}

// refusal returns the server's error in err. It returns nil if there is none, or if its cause can
// pass: a broken connection, a conflict with recovery, too many connections, a start or a shutdown.
func refusal(err error) *pgconn.PgError {
	refused, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || isFull(err) || slices.ContainsFunc([]string{"08", "40", "57"}, func(class string) bool { return strings.HasPrefix(refused.Code, class) }) {
		return nil
	}
	return refused
}

// AddToHistory appends a comment to the history of a timeline in a prepared directory, if that
// still exists. PostgreSQL copies it to the histories of all later timelines.
func (cp *Copier) AddToHistory(dir string, tl wal.Timeline, comment string) error {
	return cp.user.Do(func() error {
		file := filepath.Join(dir, "pg_wal", tl.HistoryFile())
		text, err := cp.user.ReadFile(file)
		if isMissing(err) {
			return nil
		}
		if err != nil {
			return err
		}
		return cp.user.writeFile(file, string(text)+comment+"\n", 0o600)
	})
}

// RecoverAsStandby replays the WAL up to the first record from an LSN on, and leaves a stopped
// server that can follow a primary.
func (s *Scratch) RecoverAsStandby(ctx context.Context, r Recovery, to wal.LSN) error {
	_, err := s.recover(ctx, r, []setting{{"hot_standby", "off"}, {"recovery_target_lsn", to.String()}, {"recovery_target_action", "shutdown"}}, nil)
	return cmp.Or(err, s.user.remove(filepath.Join(s.DataDir, recoverySignal)))
}

// ChecksumsBefore replays the WAL before an LSN, and reads all tables of a database. Another call
// may follow with a later LSN.
func (s *Scratch) ChecksumsBefore(ctx context.Context, r Recovery, database string, before wal.LSN) (sums map[string]backups.TableChecksum, err error) {
	target := []setting{{"hot_standby", "on"}, {"recovery_target_lsn", before.String()},
		{"recovery_target_inclusive", "off"}, {"recovery_target_action", "pause"}}
	_, err = s.recover(ctx, r, target, func() error {
		if err := wait.Until(ctx, 50*time.Millisecond, func() (paused bool, err error) {
			err = s.sessions.row(ctx, "select pg_get_wal_replay_pause_state() = 'paused'", nil, &paused)
			return paused, err
		}); err != nil {
			return err
		}
		c, err := s.sessions.connectTo(ctx, s.SocketDir, database)
		if err != nil {
			return err
		}
		defer discard(c)
		// While replay is paused, no lock is released.
		if _, err = c.Exec(ctx, "begin; set local lock_timeout = '1ms'"); err == nil {
			sums, err = sumTables(ctx, c, nil)
		}
		return err
	})
	return sums, err
}

// client runs one of PostgreSQL's client programs as the superuser.
func (s *Scratch) client(ctx context.Context, op command.Op, settings ...setting) error {
	op.Argv[0] = s.bin(op.Argv[0])
	op.Argv = append(op.Argv, "--host="+s.SocketDir, "--port="+strconv.Itoa(s.Port), "--username="+s.Superuser)
	return s.run(ctx, command.Op{Label: "run the restored database"}, settings, func() error {
		_, err := s.user.Run(ctx, op)
		return err
	})
}

// DisableSubscriptions disables those of all databases. ALTER SUBSCRIPTION would need a session in
// each, which could run its owner's code.
func (s *Scratch) DisableSubscriptions(ctx context.Context) error {
	return s.client(ctx, command.Op{Label: "disable the subscriptions", Env: pinned.Env(),
		Argv: []string{"psql", "-Xq", "--dbname=postgres", "--command=update pg_subscription set subenabled = false"}})
}

// DumpTable writes the definition and the rows of a table as SQL. It includes the partitions, and
// the tables that inherit from it.
func (s *Scratch) DumpTable(ctx context.Context, database, table string, to io.Writer) error {
	// pg_dump uses the database's search_path only to find a table whose name has no schema.
	env := append(pinned.Env("search_path"), "PGDATABASE="+database)
	// Version 15 lacks --table-and-children. psql succeeds even if table is no valid name, because
	// pg_dump may still accept it as a pattern.
	var out strings.Builder
	if err := s.client(ctx, command.Op{Label: "list the partitions of " + table, Out: &out, Env: env,
		Argv: []string{"psql", "-XAt0", "--set=table=" + table},
		In: strings.NewReader(`show server_encoding;
			with recursive tree(relid) as (select pg_catalog.to_regclass(:'table')::pg_catalog.oid
				union select inhrelid from pg_catalog.pg_inherits join tree on inhparent operator(pg_catalog.=) relid)
			select relid::pg_catalog.regclass from tree`)}); err != nil {
		return err
	}
	// The server's own encoding converts nothing either, and tells the loading database what it gets.
	encoding, partitions, _ := strings.Cut(out.String(), "\x00")
	argv := []string{"pg_dump", "--strict-names", "--encoding=" + encoding, "--table=" + table}
	for name := range strings.FieldsFuncSeq(partitions, func(r rune) bool { return r == 0 }) {
		argv = append(argv, "--table="+name)
	}
	return s.client(ctx, command.Op{Label: "dump table " + table, Out: to, Env: env, Argv: argv})
}

// Load creates a server in the directory from what Setup.Dump wrote, also on an earlier major
// version. It stops at the first error.
func (s *Scratch) Load(ctx context.Context, l Locale, dump io.Reader) error {
	initdb := []string{s.bin("initdb"), "--pgdata=" + s.DataDir,
		"--username=" + s.Superuser, "--encoding=" + l.Encoding, "--lc-collate=" + l.Collate, "--lc-ctype=" + l.CType}
	if l.ICU != "" {
		initdb = append(initdb, "--locale-provider=icu", "--icu-locale="+l.ICU)
	}
	if l.HasDataChecksums {
		initdb = append(initdb, "--data-checksums")
	}
	if _, err := s.user.Run(ctx, command.Op{Label: "create an empty database", Argv: initdb}); err != nil {
		return err
	}
	for _, name := range []string{"postgresql.conf", "pg_hba.conf", "pg_ident.conf"} { // the host has its own
		if err := s.user.remove(filepath.Join(s.DataDir, name)); err != nil {
			return err
		}
	}
	dump, err := fitDump(dump, s.Superuser)
	if err != nil {
		return err
	}
	psql := []string{"psql", "-Xq", "--set=ON_ERROR_STOP=1", "--dbname=postgres"}
	env := pinned.Env("work_mem") // a materialized view may need more
	if l.HasPinnedMoney {
		env = pinned.EnvWithMoney("work_mem")
	}
	if err := s.client(ctx, command.Op{Label: "load the database", Argv: psql, Env: env, In: dump, Out: io.Discard}, l.defaults()...); err != nil {
		return err
	}
	return s.client(ctx, command.Op{Label: "collect statistics", Argv: []string{"vacuumdb", "--all", "--analyze-only", "--quiet"}, Env: pinned.Env()})
}

// defaults returns the settings of the server that loads a dump. The values come from a snapshot,
// so they must stay out of PGOPTIONS and of files, where one could add another setting.
func (l Locale) defaults() []setting {
	return []setting{{"timezone", cmp.Or(l.TimeZone, "GMT")}, {"default_text_search_config", cmp.Or(l.TextSearch, "pg_catalog.simple")}}
}

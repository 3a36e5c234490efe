package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/jackc/pgx/v5"
)

// Release removes understudy's replication slots, roles, configuration and marks from a stopped
// server. The server next starts as it did before Prepare, with its current data, even if it was a
// standby. Release deletes no data, and keeps old and set-aside data directories.
//
// It is idempotent. It returns ErrRunning if the server runs, and ErrNoStart if it does not start.
func (s *Setup) Release(ctx context.Context) (err error) {
	defer wrap(&err, "release postgresql")
	if s.data.postmaster() != 0 {
		return ErrRunning
	}
	s.sessions.drain()
	if s.cfg.isPrepared() && exists(s.cfg.DataDir) {
		unlock, err := s.data.lock()
		if err != nil {
			return err
		}
		defer unlock()
		if err := s.cleanDatabase(ctx); err != nil {
			return err
		}
	}
	return s.ReleaseFiles()
}

// ReleaseFiles is the part of Release that needs no server. It keeps the mark of an unfinished
// rewind, so that no cluster starts on that data directory.
func (s *Setup) ReleaseFiles() error {
	// In this order, no remaining file refers to a deleted one.
	if err := s.user.remove(s.cfg.limitsFile(), s.cfg.sharedFile(), s.cfg.staticFile(), s.cfg.dynamicFile()); err != nil {
		return err
	}
	if err := s.user.removeAll(s.cfg.own("")); err != nil {
		return err
	}
	return s.user.remove(filepath.Join(s.cfg.DataDir, standbySignal), completeMark(s.cfg.DataDir), startsMark(s.cfg.DataDir),
		s.cfg.DataDir+".lock", s.cfg.DataDir+".probe")
}

// autoStart matches the line of Debian's start.conf that starts the server at boot.
var autoStart = regexp.MustCompile(`(?m)^([ \t]*)auto\b`)

// DisableAutoStart keeps Debian's postgresql.service from starting the server, which it does even
// if the server's own unit is disabled. That unit can still be started and enabled.
// DisableAutoStart is idempotent.
func (s *Setup) DisableAutoStart() (err error) {
	defer wrap(&err, "keep postgresql from starting at boot")
	file := filepath.Join(filepath.Dir(s.cfg.ConfigFile), "start.conf")
	text, err := s.user.ReadFile(file)
	if isMissing(err) {
		return nil // pg_createcluster did not create this database
	}
	if err != nil {
		return err
	}
	return s.user.refreshFile(file, autoStart.ReplaceAllString(string(text), "${1}manual"), 0o644)
}

// cleanDatabase starts a private server and drops what understudy created in the database.
func (s *Setup) cleanDatabase(ctx context.Context) error {
	var server *private
	err := s.data.reachLastTimeline(ctx)
	if err == nil {
		server, err = startPrivate(ctx, s.data, s.sessions)
	}
	if errors.Is(err, errNoRole) {
		return nil // an earlier attempt finished: it drops the role last
	}
	if err != nil && ctx.Err() == nil {
		return fmt.Errorf("%w: %w", ErrNoStart, err)
	}
	if err != nil {
		return err
	}
	return errors.Join(s.dropOwn(ctx, server), server.end())
}

func (s *Setup) dropOwn(ctx context.Context, server *private) error {
	c, err := server.connect(ctx, "postgres")
	if err != nil {
		return err
	}
	defer discard(c)
	if _, err := c.Exec(ctx, "select pg_drop_replication_slot(slot_name) from pg_replication_slots where starts_with(slot_name, $1)", slotPrefix); err != nil {
		return err
	}
	if _, err := c.Exec(ctx, endDrill); err != nil {
		return err
	}
	rows, err := c.Query(ctx, "select datname from pg_database where "+connectable+" order by datname = 'postgres', 1")
	if err != nil {
		return err
	}
	databases, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return err
	}
	var roles string // an earlier attempt may have dropped one
	if err := c.QueryRow(ctx, "select string_agg(rolname, ', ') from pg_roles where rolname in ($1, $2)", AdminRole, ReplicaRole).Scan(&roles); err != nil {
		return err
	}
	for _, name := range databases {
		if err := s.disown(ctx, server, name, roles); err != nil {
			return fmt.Errorf("in database %s: %w", name, err)
		}
	}
	// A session cannot drop its own role.
	for _, sql := range []string{
		"set session authorization " + pgx.Identifier{s.cfg.Superuser}.Sanitize(),
		"drop role if exists " + ReplicaRole,
		"drop role if exists " + AdminRole,
	} {
		if _, err := c.Exec(ctx, sql); err != nil {
			return err
		}
	}
	return nil
}

// disown reassigns what understudy's roles own in a database to the superuser, and drops their
// privileges.
func (s *Setup) disown(ctx context.Context, server *private, database, roles string) error {
	c, err := server.connect(ctx, database)
	if err != nil {
		return err
	}
	defer discard(c)
	heir := pgx.Identifier{s.cfg.Superuser}.Sanitize()
	_, err = c.Exec(ctx, strings.NewReplacer("HEIR", heir, "OURS", roles).
		Replace("reassign owned by OURS to HEIR; drop owned by OURS"))
	return err
}

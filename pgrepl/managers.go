package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

// managersFile lists the names of the managers, one on each line.
func (s *Server) managersFile() string { return s.own("managers") }

// AllowManagers lets only these managers replicate and run drills, and ends such sessions of all
// other nodes. The list survives restarts and starts out empty.
func (s *Server) AllowManagers(ctx context.Context, names []string) error {
	if err := s.allowManagers(ctx, names); err != nil {
		return fmt.Errorf("allow replication from %v: %w", names, err)
	}
	return nil
}

func (s *Server) allowManagers(ctx context.Context, names []string) error {
	if err := s.writeManagers(names); err != nil {
		return err
	}
	changed, err := s.change(ctx, func(d *dynamic) { d.generation++ })
	if err == nil {
		err = s.waitApplied(ctx, changed)
	}
	if errors.Is(err, ErrNotRunning) || errors.Is(err, ErrStarting) || errors.Is(err, ErrStopping) {
		return nil // the server reads the list before it accepts another session
	}
	if err != nil {
		return err
	}
	var ended int
	return s.row(ctx, `select count(pg_terminate_backend(pid))
		from pg_stat_activity join pg_stat_ssl using (pid)
		where usename in ('`+ReplicaRole+`', '`+DrillRole+`')
		and substring(client_dn from '/CN=(.*)$') <> all(string_to_array($1, ' '))`,
		[]any{strings.Join(names, " ")}, &ended)
}

func (s *Server) writeManagers(names []string) error {
	var text string
	for _, name := range names {
		if err := cluster.CheckName(name); err != nil {
			return err
		}
		text += name + "\n"
	}
	s.conf.Lock()
	defer s.conf.Unlock()
	from, err := s.readOriginals()
	if err != nil {
		return err
	}
	if err := s.refreshFile(s.managersFile(), text, 0o640); err != nil {
		return err
	}
	return s.writeIdent(from)
}

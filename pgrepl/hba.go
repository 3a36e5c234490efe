package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Our two user name maps in pg_ident.conf.
const (
	localMap = "understudy_local"
	certMap  = "understudy_cert"
)

// These lines in our pg_hba.conf record whether it allows clients. clientsAllowed reads them back.
const markAllowed, markDenied = "# clients: allowed", "# clients: denied"

// hba returns the text of our pg_hba.conf. Our own rules come first. The operator's rules follow if
// clients are allowed; otherwise a rule rejects everyone else.
func (s *Server) hba(open bool, original string) string {
	var b strings.Builder
	b.WriteString("# Written by understudy; changes are lost. The rules for clients are copied from the file\n" +
		"# that postgresql.conf names; edit that one.\n")
	state := markDenied
	if open {
		state = markAllowed
	}
	fmt.Fprintln(&b, state)
	fmt.Fprintf(&b, "local all %s peer map=%s\n", AdminRole, localMap)
	fmt.Fprintf(&b, "hostssl replication,all %s all cert clientname=DN map=%s\n", ReplicaRole, certMap)
	fmt.Fprintf(&b, "host replication,all %s,%s all reject\n", AdminRole, ReplicaRole)
	if open {
		fmt.Fprintf(&b, "hostssl %s %s all cert clientname=DN map=%s\n", DrillDatabase, DrillRole, certMap)
		b.WriteString(original)
		return b.String()
	}
	b.WriteString("local replication,all all reject\nhost replication,all all all reject\n")
	return b.String()
}

// identText returns the text of our pg_ident.conf: the local users that may log in as AdminRole,
// the managers, and the operator's maps. A manager replicates with the certificate of its
// PostgreSQL, and runs drills with the certificate of the node.
func (s *Server) identText(managers []string, original string) string {
	users := []string{"root", "understudy", s.SystemUser}
	slices.Sort(users)
	var b strings.Builder
	b.WriteString("# Written by understudy; changes are lost.\n")
	for _, u := range slices.Compact(users) {
		fmt.Fprintf(&b, "%s %s %s\n", localMap, `"`+u+`"`, AdminRole)
	}
	for _, name := range managers {
		fmt.Fprintf(&b, "%s \"CN=%s,OU=postgres\" %s\n", certMap, name, ReplicaRole)
		fmt.Fprintf(&b, "%s \"CN=%s\" %s\n", certMap, name, DrillRole)
	}
	b.WriteString(original)
	return b.String()
}

// AllowClients allows or denies client connections, and picks up the operator's changes to the
// original rules. While clients are denied, only understudy's sessions and standbys can connect. A
// call that denies them returns when no client session is left.
//
// Without a server it writes the rules for the next start, and the error wraps ErrNotRunning.
func (s *Server) AllowClients(ctx context.Context, open bool) error {
	word := "deny"
	if open {
		word = "allow"
	}
	if err := s.applyHBA(ctx, open); err != nil {
		return fmt.Errorf("%s clients: %w", word, err)
	}
	if open {
		return nil
	}
	if err := s.terminateClients(ctx); err != nil {
		return fmt.Errorf("deny clients: end client sessions: %w", err)
	}
	return nil
}

// applyHBA writes the rules and waits until they are in effect and durable.
func (s *Server) applyHBA(ctx context.Context, open bool) error {
	if rules := s.allowedRules.Load(); open && rules != nil && *rules == s.hbaSnapshot() && s.sql(ctx, "select") == nil {
		return nil
	}
	s.allowedRules.Store(nil)
	sync, err := s.writeHBA(open)
	if err != nil {
		return err
	}
	rules := s.hbaSnapshot()
	synced := make(chan error, 1)
	go func() { synced <- sync() }()
	changed, err := s.change(ctx, func(d *dynamic) { d.generation++ }) // force a reload
	if err == nil {
		err = s.waitApplied(ctx, changed)
	}
	if err = errors.Join(err, <-synced); err == nil && open {
		s.allowedRules.Store(&rules)
	}
	return err
}

// hbaSnapshot returns the text of the operator's rules and ours, to detect changes.
func (s *Server) hbaSnapshot() (all string) {
	from, _ := s.readOriginals()
	for _, file := range []string{from.HBA, from.Ident, s.own("pg_hba.conf"), s.own("pg_ident.conf")} {
		text, _ := s.readOptional(file)
		all += text + "\x00"
	}
	return all
}

// writeHBA writes pg_hba.conf and pg_ident.conf. The rules are durable once sync returns.
func (s *Server) writeHBA(open bool) (sync func() error, err error) {
	s.conf.Lock()
	defer s.conf.Unlock()
	from, err := s.readOriginals()
	if err != nil {
		return nil, err
	}
	hba, err := s.readOptional(from.HBA)
	if err != nil {
		return nil, err
	}
	if err := s.writeIdent(from); err != nil {
		return nil, err
	}
	return s.replaceFile(s.own("pg_hba.conf"), s.hba(open, hba), 0o640)
}

// writeIdent brings pg_ident.conf up to date. The caller holds s.conf.
func (s *Server) writeIdent(from originals) error {
	ident, err := s.readOptional(from.Ident)
	if err != nil {
		return err
	}
	managers, err := s.readOptional(s.managersFile())
	if err != nil {
		return err
	}
	return s.refreshFile(s.own("pg_ident.conf"), s.identText(strings.Fields(managers), ident), 0o640)
}

func (s *Server) readOptional(file string) (string, error) {
	text, err := s.run.ReadFile(file)
	if err != nil && !isMissing(err) {
		return "", fmt.Errorf("read authentication rules: %w", err)
	}
	return string(text), nil
}

// clientsAllowed reports whether our pg_hba.conf allows clients.
func (s *Server) clientsAllowed() (open bool, err error) {
	text, err := os.ReadFile(s.own("pg_hba.conf"))
	if err != nil {
		return false, fmt.Errorf("read authentication rules: %w", err)
	}
	return strings.Contains(string(text), markAllowed+"\n"), nil
}

// clients selects client sessions. It includes logical replication, but not the walsenders of
// standbys.
const clients = `from pg_stat_activity where usename is distinct from '` + AdminRole + `' and pid <> pg_backend_pid()
	and (backend_type = 'client backend' or backend_type = 'walsender' and usename is distinct from '` + ReplicaRole + `')`

// terminateClients ends client sessions until none is left. It loops because a session that was
// authenticating when the rules changed shows up a moment later.
func (s *Server) terminateClients(ctx context.Context) error {
	return wait.Until(ctx, pollInterval, func() (bool, error) {
		var n int
		err := s.row(ctx, "select count(pg_terminate_backend(pid)) "+clients, nil, &n)
		return n == 0, err
	})
}

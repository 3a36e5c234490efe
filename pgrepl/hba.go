package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// Access controls who may connect: clients, other managers and drills. It writes the authentication
// rules and the certificates.
type Access struct {
	cfg      *Config
	user     *systemUser
	sessions *sessions
	data     *DataDir
	settings *Settings

	mu           sync.Mutex             // held while the rules are written
	rejected     rejection              // guarded by mu
	mustReload   atomic.Bool            // the server may not have read the accepted rules
	allowedRules atomic.Pointer[string] // hbaSnapshot when clients were allowed, or nil
	rechecked    atomic.Pointer[rulesCheck]

	allowedManagers atomic.Pointer[[]string] // by the last AllowManagers; nil if that failed
}

// Our two user name maps in pg_ident.conf.
const (
	localMap = "understudy_local"
	certMap  = "understudy_cert"
)

// These lines in our pg_hba.conf record whether it allows clients. clientsAllowed reads them back.
const markAllowed, markDenied = "# clients: allowed", "# clients: denied"

// hba returns the text of our pg_hba.conf. Our own rules come first. The operator's rules follow if
// clients are allowed; otherwise a rule rejects everyone else.
func (c *Config) hba(open bool, original string) string {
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
		fmt.Fprintf(&b, "local all %s peer map=%s\n", JobsRole, localMap)
		b.WriteString(original)
		return b.String()
	}
	b.WriteString("local replication,all all reject\nhost replication,all all all reject\n")
	return b.String()
}

// identText returns the text of our pg_ident.conf: the local users that may log in as our roles,
// the managers, and the operator's maps. A manager replicates with the certificate of its
// PostgreSQL, and runs drills with the certificate of the node.
func (c *Config) identText(managers []string, original string) string {
	users := []string{"root", daemonUser, c.SystemUser}
	slices.Sort(users)
	var b strings.Builder
	b.WriteString("# Written by understudy; changes are lost.\n")
	for _, u := range slices.Compact(users) {
		fmt.Fprintf(&b, "%s %s %s\n", localMap, `"`+u+`"`, AdminRole)
		fmt.Fprintf(&b, "%s %s %s\n", localMap, `"`+u+`"`, JobsRole)
	}
	for _, name := range managers {
		fmt.Fprintf(&b, "%s \"CN=%s,OU=postgres\" %s\n", certMap, name, ReplicaRole)
		fmt.Fprintf(&b, "%s \"CN=%s\" %s\n", certMap, name, DrillRole)
	}
	b.WriteString(original)
	return b.String()
}

// AllowClients allows or denies client connections. While clients are denied, only understudy's
// sessions and standbys can connect. A call that denies them returns when no client session can
// run another statement.
//
// Without a server it writes the rules for the next start, and the error wraps ErrNotRunning.
func (a *Access) AllowClients(ctx context.Context, open bool) error {
	word := "deny"
	if open {
		word = "allow"
	}
	if err := a.applyHBA(ctx, open, a.settings.reloadAll); err != nil {
		return fmt.Errorf("%s clients: %w", word, err)
	}
	if open {
		return nil
	}
	if err := a.terminateClients(ctx); err != nil {
		return fmt.Errorf("deny clients: end client sessions: %w", err)
	}
	return nil
}

// applyHBA writes the rules and waits until they are in effect and durable. reload must make the
// server read its files.
func (a *Access) applyHBA(ctx context.Context, open bool, reload func(context.Context) error) error {
	if rules := a.allowedRules.Load(); open && rules != nil && *rules == a.hbaSnapshot() && a.sessions.sql(ctx, "select") == nil {
		return nil
	}
	a.allowedRules.Store(nil)
	sync, err := a.writeHBA(open)
	if err != nil {
		return err
	}
	rules := a.hbaSnapshot()
	synced := make(chan error, 1)
	go func() { synced <- sync() }()
	if err = errors.Join(reload(ctx), <-synced); err == nil && open {
		a.allowedRules.Store(&rules)
		a.mustReload.Store(true) // the server ignores rules that are invalid just now
	}
	return err
}

// hbaSnapshot returns the text of our rules, to detect changes.
func (a *Access) hbaSnapshot() (all string) {
	for _, file := range []string{a.cfg.own("pg_hba.conf"), a.cfg.own("pg_ident.conf")} {
		text, _ := a.user.readOptional(file)
		all += text + "\x00"
	}
	return all
}

// writeHBA writes pg_hba.conf and pg_ident.conf. The rules are durable once sync returns.
func (a *Access) writeHBA(open bool) (sync func() error, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	rules, err := a.acceptedRules()
	if err != nil {
		return nil, err
	}
	if err := a.writeIdent(rules); err != nil {
		return nil, err
	}
	return a.user.replaceEvenIfFull(a.cfg.own("pg_hba.conf"), a.cfg.hba(open, string(rules.HBA)), 0o640)
}

// writeIdent brings pg_ident.conf up to date. The caller holds a.mu.
func (a *Access) writeIdent(rules operatorRules) error {
	managers, err := a.user.readOptional(a.cfg.managersFile())
	if err != nil {
		return err
	}
	return a.user.refreshFile(a.cfg.own("pg_ident.conf"), a.cfg.identText(strings.Fields(managers), string(rules.Ident)), 0o640)
}

// clientsAllowed reports whether our pg_hba.conf allows clients.
func (a *Access) clientsAllowed() (open bool, err error) {
	text, err := a.user.ReadFile(a.cfg.own("pg_hba.conf"))
	if err != nil {
		return false, fmt.Errorf("read authentication rules: %w", err)
	}
	return strings.Contains(string(text), markAllowed+"\n"), nil
}

// clients selects client sessions. It includes logical replication, but not the walsenders of
// standbys. Since PostgreSQL 18 it also includes unfinished logins, even our own.
const clients = `from pg_stat_activity where usename is distinct from '` + AdminRole + `' and pid <> pg_backend_pid()
	and (backend_type = 'client backend' or backend_type = 'walsender' and usename is distinct from '` + ReplicaRole + `')`

// terminateClients ends client sessions until none is left. It misses a session that began to
// authenticate under the old rules, if that shows up only after the others have ended.
//
// A session may hang for minutes, as in a dblink to a silent host. A standby waits only a second
// for it: it cannot write there, and it exits before its next statement.
func (a *Access) terminateClients(ctx context.Context) error {
	began := time.Now()
	return wait.Until(ctx, pollInterval, func() (bool, error) {
		var n int
		var standby bool
		err := a.sessions.row(ctx, "select count(pg_terminate_backend(pid)), pg_is_in_recovery() "+clients, nil, &n, &standby)
		return n == 0 || standby && time.Since(began) > time.Second, err
	})
}

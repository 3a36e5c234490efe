package pgrepl

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/pgrepl/pinned"
)

// EnsureRoles creates understudy's two roles, with the privileges that pg_rewind needs on its
// source. It is idempotent.
//
// A new cluster calls it on a stopped server, before the first boot as a standby. It then uses
// single-user mode, which needs no password and runs crash recovery first. On a running primary
// that has AdminRole, it updates ReplicaRole. On a standby it does nothing.
func (s *Setup) EnsureRoles(ctx context.Context) (err error) {
	defer wrap(&err, "create the roles of understudy")
	if s.data.postmaster() == 0 {
		_, err := s.singleUser(ctx, rolesSQL)
		return err
	}
	return s.sessions.restoreRoles(ctx)
}

// CreateRoles is EnsureRoles for a recovered database. Its WAL goes to the new timeline, which
// nobody has archived yet. Single-user mode would write it without the cluster's settings.
func (s *Scratch) CreateRoles(ctx context.Context) error {
	return s.client(ctx, command.Op{Label: "create the roles of understudy", Env: pinned.Env(), In: strings.NewReader(rolesSQL),
		Argv: []string{"psql", "-Xq", "--set=ON_ERROR_STOP=1", "--dbname=postgres"}})
}

// restoreRoles restores what ReplicaRole lacks. On a session that is already open, it also restores
// the login of AdminRole and reopens the database postgres. It writes nothing if nothing is
// missing, or on a standby. It waits for no standby, and only briefly for a lock.
func (s *sessions) restoreRoles(ctx context.Context) error {
	var done bool
	if err := s.row(ctx, "select pg_is_in_recovery() or "+rolesMade, nil, &done); err != nil || done {
		return err
	}
	return s.execInTx(ctx, "set local lock_timeout = '50ms'", rolesSQL, "select "+divergence.MarkSQL)
}

// singleUser runs statements on a stopped server in single-user mode, and returns the output. It
// refuses the directory of a standby, which that mode would turn into a primary.
func (s *Setup) singleUser(ctx context.Context, statements string) (string, error) {
	if exists(filepath.Join(s.cfg.DataDir, standbySignal)) {
		return "", fmt.Errorf("%w, and its data directory is a standby's; start it first", ErrNotRunning)
	}
	settings := pinned.Parameters(map[string]string{
		"config_file": s.cfg.ConfigFile, "log_destination": "stderr", "logging_collector": "off",
		"exit_on_error": "on", "synchronous_commit": "local",
		"wal_level": "logical", // pg_control records it, and no standby starts after the operator's "minimal"
	})
	argv := []string{s.cfg.bin("postgres"), "--single", "-j", "-D", s.cfg.DataDir}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		argv = append(argv, "-c", name+"="+settings[name])
	}
	out, err := s.user.Run(ctx, command.Op{
		Label: "run single-user mode",
		Argv:  append(argv, "postgres"),
		In:    strings.NewReader(statements + ";\n\n"),
	})
	if err != nil {
		return "", err
	}
	if i := strings.Index(out, "ERROR:"); i >= 0 {
		return "", fmt.Errorf("run single-user mode: %s", strings.TrimSpace(out[i:]))
	}
	return out, nil
}

// rolesMade wants CONNECT granted to the role itself, because many revoke it from PUBLIC.
const rolesMade = `exists (select from pg_roles where rolname = '` + AdminRole + `' and rolcanlogin)
	and exists (select from pg_database where datname = 'postgres' and datallowconn)
	and exists (select from pg_roles where rolname = '` + ReplicaRole + `' and rolcanlogin and rolreplication and rolinherit
		and pg_has_role(oid, 'pg_checkpoint', 'member') and pg_has_role(oid, 'pg_monitor', 'member')
		and oid in (select grantee from pg_database, aclexplode(datacl) where datname = 'postgres' and privilege_type = 'CONNECT')
		and has_table_privilege(oid, 'pg_database', 'select') and has_table_privilege(oid, 'pg_tablespace', 'select')
		and has_function_privilege(oid, 'pg_ls_dir(text, boolean, boolean)', 'execute')
		and has_function_privilege(oid, 'pg_stat_file(text, boolean)', 'execute')
		and has_function_privilege(oid, 'pg_read_binary_file(text)', 'execute')
		and has_function_privilege(oid, 'pg_read_binary_file(text, bigint, bigint, boolean)', 'execute'))`

// rolesSQL also disconnects the standbys that have logged in with a role that was dropped or
// renamed since. They still stream, but no observation shows them.
const rolesSQL = `do $$ begin
	if not exists (select from pg_roles where rolname = '` + AdminRole + `') then
		create role ` + AdminRole + ` superuser;
	end if;
	if not exists (select from pg_roles where rolname = '` + ReplicaRole + `') then
		create role ` + ReplicaRole + `;
	end if;
	alter role ` + AdminRole + ` login;
	alter role ` + ReplicaRole + ` login replication inherit;
	grant pg_monitor, pg_checkpoint to ` + ReplicaRole + `;
	alter database postgres allow_connections true;
	grant connect on database postgres to ` + ReplicaRole + `;
	grant select on pg_database, pg_tablespace to ` + ReplicaRole + `;
	grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
		pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) to ` + ReplicaRole + `;
	perform pg_terminate_backend(pid) from pg_stat_activity join pg_stat_ssl using (pid) where backend_type = 'walsender'
		and starts_with(client_dn, '/OU=postgres/') and usename is distinct from '` + ReplicaRole + `';
end $$`

package pgrepl

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
)

// asyncCommitsSQL finds a value of synchronous_commit with which commits do not wait for a
// standby's disk. It returns the next statement that corrects that value, or "". The server keeps a
// value that has left its files until a reload, which only a session without its own value shows.
const asyncCommitsSQL = `select coalesce(min(remedy), '') from (
		select format('ALTER SUBSCRIPTION %I SET (synchronous_commit = on) -- in database %I', subname, datname), subsynccommit
		from pg_subscription join pg_database d on d.oid = subdbid
		union all
		select case when sourcefile like '%/postgresql.auto.conf' then 'ALTER SYSTEM RESET synchronous_commit'
			else 'ALTER SYSTEM SET synchronous_commit = on' end, setting
		from pg_file_settings where lower(name) = 'synchronous_commit' and applied
		union all
		select 'SELECT pg_reload_conf()', setting from pg_settings where name = 'synchronous_commit' and source = 'configuration file'
		union all
		select 'ALTER ' || coalesce('ROLE ' || quote_ident(rolname) || coalesce(' IN DATABASE ' || quote_ident(datname), ''),
			'DATABASE ' || quote_ident(datname), 'ROLE ALL') || ' RESET synchronous_commit', split_part(line, '=', 2)
		from pg_db_role_setting cross join unnest(setconfig) line
			left join pg_roles r on r.oid = setrole left join pg_database d on d.oid = setdatabase
		where starts_with(line, 'synchronous_commit=')
	) s(remedy, value) where lower(value) not in ('on', 'true', 'yes', '1', 'remote_apply')`

// falseStandbySQL describes a replication client that confirms commits although it is not one of
// our standbys, or returns "". PostgreSQL knows a standby only by its application_name.
const falseStandbySQL = `select coalesce(min(format('%s (user %s, from %s)', application_name, usename,
		coalesce(host(client_addr), 'this host'))), '')
	from pg_stat_replication where sync_priority > 0 and usename is distinct from '` + ReplicaRole + `'`

// tablespaceSQL names a tablespace that a user has created, or returns "". Only a primary reports
// it, because it must be dropped there.
const tablespaceSQL = `select coalesce(min(quote_ident(spcname)), '') from pg_tablespace where oid >= 16384 and not pg_is_in_recovery()`

// serverValueSQL is the value of a row of pg_settings, unless our session has pinned the setting.
// Then it is the value in the server's configuration.
const serverValueSQL = `case when source <> 'client' then current_setting(name) else coalesce(
	(select f.setting from pg_file_settings f where lower(f.name) = lower(pg_settings.name) order by seqno desc limit 1), boot_val, '') end`

// comparedSQL returns SettingsReport.Compared.
const comparedSQL = `select json_object_agg(lower(name), ` + serverValueSQL + `) from pg_settings
	where lower(name) in ('timezone', 'datestyle', 'intervalstyle', 'search_path', 'default_text_search_config',
		'shared_preload_libraries', '` + cluster.ReadOnlySetting + `')`

// rulesSQL returns SettingsReport.Rules. JobsRole has a rule only while clients are allowed. The
// checksum leaves out the options, which may hold a password. The view lists the rules in the order
// in which they apply; line_number starts again in each included file.
const rulesSQL = `select case when bool_or('` + JobsRole + `' = any(user_name)) then left(encode(sha256(textsend(
	string_agg(row(type, database, user_name, address, netmask, auth_method)::text, ''))), 'hex'), 16)
	else '' end from pg_hba_file_rules`

// alteredSQL lists the settings of ALTER SYSTEM. pg_settings would hide those that our session
// pins.
const alteredSQL = `select lower(name) from pg_file_settings where sourcefile like '%/postgresql.auto.conf'`

// fileErrorSQL describes the first error that makes PostgreSQL ignore all its files, or returns "".
// A setting that only needs a restart has an error too, but then other rows are applied. The text
// has no value, which may hold a password.
const fileErrorSQL = `with f as (select * from pg_file_settings)
	select coalesce((select error || coalesce(' in line ' || sourceline || ' of ' || sourcefile, '') from f
		where error is not null and not exists (select from f where applied) order by seqno limit 1), '')`

// invalidValue names a line with a value that the server's next start would reject, or returns "".
// pg_file_settings has the same error for a valid value that needs a restart. It has none for a
// locale that the server has loaded and the host has lost since. So a new process parses the files
// as at a start, and its complaint selects the line. We do not pass the complaint on, because it
// quotes the value.
func (s *Settings) invalidValue(ctx context.Context, c *pgx.Conn) (string, error) {
	_, complaint := s.user.Run(ctx, command.Op{Label: "check the configuration", Argv: append([]string{s.cfg.bin("postgres"), "-D", s.cfg.DataDir,
		"-c", "config_file=" + s.cfg.ConfigFile, "-c", "lc_messages=C", "-c", "log_min_messages=warning", "-C", "port"}, CommandLine()...)})
	if complaint == nil || !strings.Contains(complaint.Error(), "contains errors") {
		return "", complaint
	}
	var names, places []string
	var rejected int // the first lines, which the running server rejects too
	err := c.QueryRow(ctx, `select array_agg(lower(name) order by applied, seqno),
		array_agg(format('line %s of %s', sourceline, sourcefile) order by applied, seqno), count(error)
		from pg_file_settings where (applied or error is not null) and name is not null`).Scan(&names, &places, &rejected)
	if err != nil {
		return "", err
	}
	for i, name := range names {
		if strings.Contains(strings.ToLower(complaint.Error()), `parameter "`+name+`"`) {
			return places[i] + " has an invalid value for " + name, nil
		}
	}
	return cmp.Or(strings.Join(places[:rejected], " or "), "a line of its configuration") + " has an invalid value", nil
}

// reportShared uses a new session, because a pooled one may not have seen the reload yet. It only
// reads, and keeps the server's synchronous_commit for asyncCommitsSQL.
func (s *Settings) reportShared(ctx context.Context, settings cluster.PostgresSettings) (r cluster.SettingsReport, err error) {
	c, err := s.sessions.dial(ctx, s.cfg.SocketDir, "postgres", nil)
	if err != nil {
		return r, err
	}
	defer discard(c)
	var names, values, overridden []string
	err = c.QueryRow(ctx, `select coalesce(array_agg(lower(name)), '{}'), coalesce(array_agg(`+serverValueSQL+`), '{}'),
		coalesce(array_agg(lower(name) order by name) filter (where pending_restart), '{}'),
		coalesce(array_agg(lower(name)) filter (where lower(name) in (`+alteredSQL+`) and not pending_restart
			and lower(name) = any(string_to_array($1, ' '))), '{}')
		from pg_settings where pending_restart or lower(name) = any(string_to_array($1, ' '))`,
		strings.Join(slices.Collect(maps.Keys(settings)), " ")).Scan(&names, &values, &r.PendingRestart, &overridden)
	if err == nil {
		err = c.QueryRow(ctx, asyncCommitsSQL).Scan(&r.AsyncCommits)
	}
	if err == nil {
		err = c.QueryRow(ctx, falseStandbySQL).Scan(&r.FalseStandby)
	}
	if err == nil {
		err = c.QueryRow(ctx, comparedSQL).Scan(&r.Compared)
	}
	if err == nil {
		r.Compared[cluster.ReadOnlySetting] = normalValue(r.Compared[cluster.ReadOnlySetting]) // as a file spells it
		// An included file that is missing fails this query. RefreshRules reports that.
		_ = c.QueryRow(ctx, rulesSQL).Scan(&r.Rules)
	}
	if err == nil {
		r.Problem, err = s.worstProblem(ctx, c, overridden)
	}
	if err != nil {
		return cluster.SettingsReport{}, err
	}
	r.Known, r.Applied, r.Values = true, settings, cluster.PostgresSettings{}
	for i, name := range names {
		r.Values[name] = values[i]
	}
	return r, nil
}

// worstProblem describes a problem of the running server, or returns "". The report holds only one,
// so the worst comes first. overridden lists the cluster's settings that ALTER SYSTEM has changed.
func (s *Settings) worstProblem(ctx context.Context, c *pgx.Conn, overridden []string) (string, error) {
	var timeline, lost, tablespace, fileError string
	if err := c.QueryRow(ctx, timelineSQL).Scan(&timeline); err != nil {
		return "", err
	}
	err := c.QueryRow(ctx, lostDatabaseSQL).Scan(&lost)
	if err != nil && !hasState(err, insufficientPrivilege) { // findUnreadable names the folder
		return "", err
	}
	if err := c.QueryRow(ctx, tablespaceSQL).Scan(&tablespace); err != nil {
		return "", err
	}
	if err := c.QueryRow(ctx, fileErrorSQL).Scan(&fileError); err != nil {
		return "", err
	}

	if fileError != "" {
		return fmt.Sprintf("PostgreSQL cannot reload its configuration, which blocks a failover: %s; correct the file and reload PostgreSQL", fileError), nil
	}
	invalid, err := s.invalidValue(ctx, c)
	if err != nil {
		return "", err
	}
	if invalid != "" {
		return fmt.Sprintf("PostgreSQL's next start will fail: %s; correct that line", invalid), nil
	}
	if problem := s.data.historyProblem(ctx, timelineOf(timeline)); problem != "" {
		return problem, nil
	}
	if problem := s.data.linkProblem(); problem != "" { // also explains lost files, if its disk is not mounted
		return problem + "; " + linkGuide, nil
	}
	if lost != "" {
		return fmt.Sprintf("this node lacks the files of database %s; %s", lost, linkGuide), nil
	}
	if tablespace != "" {
		return fmt.Sprintf("the tablespace %s blocks every rewind and clone, so a failed node cannot return; "+
			"it also blocks restores and drills, which would overwrite it; "+
			"move its tables and indexes to pg_default, and drop it", tablespace), nil
	}
	if file := s.data.findUnreadable(); file != "" {
		return fmt.Sprintf("the user %s cannot read %q, which blocks every rewind and clone from this node; "+
			"as that user, move it out of the data directory", s.cfg.SystemUser, file), nil
	}
	if len(overridden) > 0 {
		return fmt.Sprintf("ALTER SYSTEM overrides the cluster's %s; run 'alter system reset %s' there", strings.Join(overridden, ", "), overridden[0]), nil
	}
	return "", nil
}

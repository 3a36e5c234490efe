package pgrepl

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/command"
)

// sharedFile holds the settings that all managers share. It sorts between staticFile and
// limitsFile.
func (c *Config) sharedFile() string { return filepath.Join(c.confDir(), "understudy.every-node.conf") }

// SharedFile returns the file with the cluster's settings, for the configuration in configFile.
func SharedFile(configFile string) string { return (&Config{ConfigFile: configFile}).sharedFile() }

func sharedLine(name, value string) string { return name + " = " + confQuote(value) + "\n" }

// Only settings for tuning and logging may be shared. Whoever can write to Consul must not be able
// to run code as PostgreSQL, to break replication, or to change what queries mean.
var (
	sharedGroups = []string{"Resource Usage", "Query Tuning", "Autovacuum", "Lock Management", "Statistics",
		"Vacuuming / Automatic Vacuuming", "Vacuuming / Cost-Based Vacuum Delay", // their names since PostgreSQL 18
		"Write-Ahead Log / Checkpoints", "Reporting and Logging / What to Log", "Reporting and Logging / When to Log"}
	sharedNames = []string{"max_connections", "max_wal_senders", "wal_buffers", "wal_compression", "wal_keep_size",
		"max_slot_wal_keep_size", "hot_standby_feedback", "statement_timeout", "lock_timeout", "idle_session_timeout",
		"idle_in_transaction_session_timeout", "timezone", "log_timezone"}
)

// CheckShared returns an error unless the cluster may share these settings, and a server on this
// host can start with them. It needs no running server. A limit that is shared already may stay too
// low, because RaiseLimits overrides it.
func (s *Settings) CheckShared(ctx context.Context, settings cluster.PostgresSettings) error {
	control, err := s.data.ControlData(ctx)
	if err != nil {
		return err
	}
	shared, err := s.user.readOptional(s.cfg.sharedFile())
	if err != nil {
		return err
	}
	for name, now := range control.limits {
		isChanged := !strings.Contains(shared, "\n"+sharedLine(name, settings[name]))
		if n, err := strconv.Atoi(settings[name]); err == nil && n < now && isChanged {
			return fmt.Errorf("%s cannot be lowered from %d: a standby needs at least the value of its primary", name, now)
		}
	}
	return s.tryShared(ctx, settings, shared)
}

// trialConf suits every size of WAL segment, which PostgreSQL's defaults do not.
const trialConf = "min_wal_size = 2GB\nmax_wal_size = 2GB\n"

// tryShared checks the names, and then lets PostgreSQL try the values in a data directory without
// data. "-C" with a computed setting compares the values with pg_control, as a start does. old is
// the present text of sharedFile.
//
// "--check" allocates the shared memory, beside that of the running server. The host may not have
// it twice, so only a change that needs a restart is tried that way.
func (s *Settings) tryShared(ctx context.Context, settings cluster.PostgresSettings, old string) error {
	if len(settings) == 0 {
		return nil
	}
	known, err := s.user.Run(ctx, command.Op{Label: "list the settings",
		Argv: []string{s.cfg.bin("postgres"), "--describe-config"}})
	if err != nil {
		return err
	}
	if err := checkSharedNames(known, settings); err != nil {
		return err
	}
	version, err := s.user.ReadFile(filepath.Join(s.cfg.DataDir, "PG_VERSION"))
	if err != nil {
		return err
	}
	control, err := s.user.ReadFile(filepath.Join(s.cfg.DataDir, "global", "pg_control"))
	if err != nil {
		return err
	}
	dir := filepath.Join(filepath.Dir(s.cfg.DataDir), ".understudy-trial-"+rand.Text())
	defer s.user.removeAll(dir)
	if err := errors.Join(s.user.makeDir(dir, 0o700), s.user.makeDir(dir+"/pg_notify", 0o700), s.user.makeDir(dir+"/global", 0o700),
		s.user.makeDir(dir+"/pg_dynshmem", 0o700),
		s.user.writeFile(dir+"/PG_VERSION", string(version), 0o600), s.user.writeFile(dir+"/postgresql.conf", trialConf, 0o600),
		s.user.writeFile(dir+"/global/pg_control", string(control), 0o600)); err != nil {
		return err
	}
	args := []string{"-D", dir, "-c", "log_min_messages=fatal"}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		args = append(args, "-c", name+"="+settings[name])
	}
	modes := [][]string{{"-C", "shared_memory_size"}}
	if needsRestart(known, old, settings) {
		modes = append(modes, []string{"--check"})
	}
	for _, mode := range modes {
		argv := slices.Concat([]string{s.cfg.bin("postgres")}, mode, args)
		if _, err := s.user.Run(ctx, command.Op{Label: "try the settings", Argv: argv}); err != nil {
			return err
		}
	}
	return nil
}

// needsRestart reports whether settings adds, changes or removes a line of old that PostgreSQL
// reads only when it starts. known is the output of "postgres --describe-config".
func needsRestart(known, old string, settings cluster.PostgresSettings) bool {
	for line := range strings.Lines(known) {
		name, rest, _ := strings.Cut(line, "\t")
		if !strings.HasPrefix(rest, "postmaster\t") {
			continue
		}
		value, isSet := settings[name]
		if isSet && !strings.Contains(old, "\n"+sharedLine(name, value)) ||
			!isSet && strings.Contains(old, "\n"+name+" = ") {
			return true
		}
	}
	return false
}

func checkSharedNames(known string, settings cluster.PostgresSettings) error {
	allowed := slices.Clone(sharedNames)
	for line := range strings.Lines(known) { // name, context, group, type, ...
		f := strings.Split(line, "\t")
		if len(f) > 3 && f[3] != "STRING" && slices.ContainsFunc(sharedGroups, func(g string) bool { return strings.HasPrefix(f[2], g) }) {
			allowed = append(allowed, f[0])
		}
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		if !slices.Contains(allowed, name) {
			return fmt.Errorf("%q is not a setting for tuning or logging; root can set others under postgres.parameters in understudy.yaml", name)
		}
		if strings.Contains(settings[name], `\`) { // former versions write it to the file unescaped
			return fmt.Errorf("parameter %s: the value has a backslash", name)
		}
	}
	return checkParameters(settings)
}

// ApplyShared writes the cluster's settings, reloads the server if they have changed, and reports
// what is in effect. It also writes them while no server runs, so that a value with which the
// server cannot start can be taken back.
//
// The caller repeats it, so it also repairs or reports what an operator has changed by hand.
func (s *Settings) ApplyShared(ctx context.Context, settings cluster.PostgresSettings) (r cluster.SettingsReport, err error) {
	defer wrap(&err, "apply the cluster's settings")
	defer func() {
		if hasState(err, outOfMemory) {
			s.data.freeLockTable()
		}
	}()
	if problem := s.missingConf(ctx); problem != "" {
		return cluster.SettingsReport{Problem: problem}, nil
	}
	if err := s.writeShared(ctx, settings); err != nil {
		return r, err
	}
	rolesErr := s.sessions.restoreRoles(ctx) // first, because what follows opens new sessions
	if s.data.checkOverridden() != nil {
		if err := s.reloadAll(ctx); err != nil && !isDown(err) { // resets them
			return r, err
		}
	}
	files := cmp.Or(s.data.markProblem(), s.movedProblem(ctx), s.permissionProblem())
	r, err = s.reportShared(ctx, settings)
	if isDown(err) {
		return cluster.SettingsReport{Problem: files}, nil
	}
	if err != nil {
		return r, err
	}
	if rolesErr != nil && !isDown(rolesErr) {
		r.Problem = fmt.Sprintf("cannot restore the privileges of %s, which a rewind or a clone needs: %v", ReplicaRole, rolesErr)
	}
	if problems := slices.Concat(s.overrides(), s.socketProblems(ctx), s.listenProblems(ctx)); len(problems) > 0 {
		r.Problem = problems[0].What + "; " + problems[0].Remedy
	}
	r.Problem, r.Unlogged = cmp.Or(files, r.Problem, s.staticProblem()), s.findUnlogged(ctx)
	return r, nil
}

func (s *Settings) writeShared(ctx context.Context, settings cluster.PostgresSettings) error {
	// A forged name can hold whole lines. An unchanged text would then not mean unchanged settings.
	if err := checkParameters(settings); err != nil {
		return err
	}
	text := ""
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		text += sharedLine(name, settings[name])
	}
	old, err := s.user.readOptional(s.cfg.sharedFile())
	if text != "" || old != "" {
		text = "# Written by understudy; changes are lost. Use 'understudy postgres set'.\n" + text
	}
	if err != nil || text == old && (text == "" || s.sharedLoaded.Load()) {
		return err
	}
	s.sharedLoaded.Store(false)
	if text != old {
		if err := s.tryShared(ctx, settings, old); err != nil {
			return err
		}
		// The limits that were raised earlier must not hide higher ones.
		if err := errors.Join(s.user.remove(s.cfg.limitsFile()), s.user.writeFile(s.cfg.sharedFile(), text, 0o640)); err != nil {
			return err
		}
	}
	if err := s.RaiseLimits(ctx); err != nil {
		return err
	}
	if err := s.reloadAll(ctx); err != nil && !isDown(err) {
		return err
	}
	s.sharedLoaded.Store(true)
	return nil
}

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
	var timeline, lost, tablespace, fileError, invalid string
	if err == nil {
		err = c.QueryRow(ctx, timelineSQL).Scan(&timeline)
	}
	if err == nil {
		err = c.QueryRow(ctx, lostDatabaseSQL).Scan(&lost)
		if hasState(err, insufficientPrivilege) { // findUnreadable names the folder
			err = nil
		}
	}
	if err == nil {
		err = c.QueryRow(ctx, tablespaceSQL).Scan(&tablespace)
	}
	if err == nil {
		err = c.QueryRow(ctx, fileErrorSQL).Scan(&fileError)
	}
	if err == nil && fileError == "" {
		invalid, err = s.invalidValue(ctx, c)
	}
	if err != nil {
		return cluster.SettingsReport{}, err
	}
	r.Known, r.Applied, r.Values = true, settings, cluster.PostgresSettings{}
	for i, name := range names {
		r.Values[name] = values[i]
	}
	if len(overridden) > 0 {
		r.Problem = fmt.Sprintf("ALTER SYSTEM overrides the cluster's %s; run 'alter system reset %s' there", strings.Join(overridden, ", "), overridden[0])
	}
	if file := s.data.findUnreadable(); file != "" {
		r.Problem = fmt.Sprintf("the user %s cannot read %q, which blocks every rewind and clone from this node; "+
			"as that user, move it out of the data directory", s.cfg.SystemUser, file)
	}
	if tablespace != "" {
		r.Problem = fmt.Sprintf("the tablespace %s blocks every rewind and clone, so a failed node cannot return; "+
			"it also blocks restores and drills, which would overwrite it; "+
			"move its tables and indexes to pg_default, and drop it", tablespace)
	}
	if lost != "" {
		r.Problem = fmt.Sprintf("this node lacks the files of database %s; %s", lost, linkGuide)
	}
	if problem := s.data.linkProblem(); problem != "" { // also explains lost files, if its disk is not mounted
		r.Problem = problem + "; " + linkGuide
	}
	r.Problem = cmp.Or(s.data.historyProblem(ctx, timelineOf(timeline)), r.Problem)
	if invalid != "" {
		r.Problem = fmt.Sprintf("PostgreSQL's next start will fail: %s; correct that line", invalid)
	}
	if fileError != "" {
		r.Problem = fmt.Sprintf("PostgreSQL cannot reload its configuration, which blocks a failover: %s; correct the file and reload PostgreSQL", fileError)
	}
	return r, nil
}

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

// anySegmentSizeConf suits every size of WAL segment, which PostgreSQL's defaults do not.
const anySegmentSizeConf = "min_wal_size = 2GB\nmax_wal_size = 2GB\n"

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
		s.user.writeFile(dir+"/PG_VERSION", string(version), 0o600), s.user.writeFile(dir+"/postgresql.conf", anySegmentSizeConf, 0o600),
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
		return cluster.SettingsReport{Problem: files, MovedWAL: s.data.hasMovedWAL()}, nil
	}
	if err != nil {
		return r, err
	}
	var roles, conf string
	if rolesErr != nil && !isDown(rolesErr) {
		roles = fmt.Sprintf("cannot restore the privileges of %s, which a rewind or a clone needs: %v", ReplicaRole, rolesErr)
	}
	if problems := slices.Concat(s.overrides(), s.socketProblems(ctx), s.listenProblems(ctx)); len(problems) > 0 {
		conf = problems[0].What + "; " + problems[0].Remedy
	}
	r.Problem = cmp.Or(files, conf, roles, r.Problem, s.staticProblem()) // the report holds only one
	r.MovedWAL, r.Unlogged = s.data.hasMovedWAL(), s.findUnlogged(ctx)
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

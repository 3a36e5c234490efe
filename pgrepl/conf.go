package pgrepl

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

func (c *Config) staticFile() string  { return filepath.Join(c.confDir(), "understudy.conf") }
func (c *Config) dynamicFile() string { return filepath.Join(c.confDir(), "understudy-dynamic.conf") }
func (c *Config) confDir() string     { return filepath.Join(filepath.Dir(c.ConfigFile), "conf.d") }
func (c *Config) own(name string) string {
	return filepath.Join(filepath.Dir(c.ConfigFile), "understudy", name)
}

// StaticFile returns the file that Prepare adds to the configuration in configFile, and that
// Release removes.
func StaticFile(configFile string) string { return (&Config{ConfigFile: configFile}).staticFile() }

type setting struct{ name, value string }

// defaults are the settings that Parameters may override.
var defaults = []setting{
	{"max_wal_senders", "20"},
	{"max_replication_slots", "64"}, // one for each standby, and one for each database
	// An unused slot must not fill the disk. A standby that falls further behind is cloned.
	{"wal_keep_size", "1GB"},
	{"max_slot_wal_keep_size", "4GB"},
	// How long a standby waits before it looks for more WAL. A reload ends the wait, so this
	// matters only after a failed attempt. Each attempt writes a log line.
	{"wal_retrieve_retry_interval", "200ms"},
	{"wal_receiver_status_interval", "1s"},
	{"wal_receiver_timeout", "10s"},
	{"wal_sender_timeout", "10s"},
	{"synchronous_commit", "on"},
}

// required are the settings that correctness depends on. Parameters cannot override them. The unit
// repeats some on the command line, and says why.
var required = []setting{
	{"wal_level", "logical"},   // divergence is exported by logical decoding
	{"wal_log_hints", "on"},    // pg_rewind
	{"full_page_writes", "on"}, // pg_rewind
	{"fsync", "on"},
	{"hot_standby", "on"},
	{"track_commit_timestamp", "on"}, // to compare the last commits of two partitions
	{"recovery_target_timeline", "latest"},
	{"restore_command", ""},
	{"recovery_target", ""}, {"recovery_target_lsn", ""}, {"recovery_target_name", ""},
	{"recovery_target_time", ""}, {"recovery_target_xid", ""},
	{"recovery_min_apply_delay", "0"},
	{"recovery_end_command", ""}, // if the host lacks the program, every promotion crashes
	{"data_sync_retry", "off"},
	// Otherwise the postmaster restarts as a primary after a backend crash, and commits that were
	// still waiting for standbys become visible. It must exit and boot as a standby.
	{"restart_after_crash", "off"},
	{"ssl", "on"},
	{"ssl_crl_file", ""}, {"ssl_crl_dir", ""}, // with any list, PostgreSQL demands one of our CA
	{"update_process_title", "on"}, // the only view of a server that starts; see stall.go
}

// reserved are the settings that come from Config or change at run time.
var reserved = []string{"port", "unix_socket_directories", "ssl_ca_file", "ssl_cert_file", "ssl_key_file",
	"hba_file", "ident_file", "data_directory", "config_file",
	"primary_conninfo", "primary_slot_name", "synchronous_standby_names", "promote_trigger_file"}

// CommandLine returns the arguments with which the server's unit overrides all configuration files.
func CommandLine() []string {
	return strings.Fields("-c restore_command= -c fsync=on -c full_page_writes=on -c recovery_target= " +
		"-c recovery_target_lsn= -c recovery_target_name= -c recovery_target_time= -c recovery_target_xid=")
}

func ownNames() []string {
	names := slices.Clone(reserved)
	for _, r := range required {
		names = append(names, r.name)
	}
	return names
}

// CheckParameters fails if understudy would refuse to write the Parameters. New does not check
// that: the daemons must start all the same, and keep the old settings.
func (c *Config) CheckParameters() error { return checkParameters(c.Parameters) }

// checkParameters rejects malformed settings and those that understudy manages.
func checkParameters(p map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(p)) {
		if slices.Contains(ownNames(), strings.ToLower(name)) {
			return fmt.Errorf("parameter %s is set by understudy and cannot be overridden", name)
		}
		if strings.Trim(strings.ToLower(name), "abcdefghijklmnopqrstuvwxyz0123456789_.") != "" || name == "" {
			return fmt.Errorf("parameter %q is not a valid name for a PostgreSQL setting", name)
		}
		if strings.ContainsAny(p[name], "\n\r\x00") {
			return fmt.Errorf("parameter %s: the value has a line break", name)
		}
		if v := p[name]; strings.EqualFold(name, "synchronous_commit") && v != "on" && v != "remote_apply" {
			return fmt.Errorf("parameter %s: %q loses acknowledged commits; use on or remote_apply", name, v)
		}
	}
	return nil
}

// staticConf returns the text of conf.d/understudy.conf. sockets lists the folders where other
// programs on the host expect the server's socket.
func (c *Config) staticConf(sockets string) string {
	all := []setting{
		{"listen_addresses", c.listenAddresses()},
		{"port", strconv.Itoa(c.Port)},
		{"unix_socket_directories", socketDirs(c.SocketDir, sockets)},
		{"hba_file", c.own("pg_hba.conf")},
		{"ident_file", c.own("pg_ident.conf")},
		{"ssl_ca_file", c.own("ca.crt")},
		{"ssl_cert_file", c.pairFile()},
		{"ssl_key_file", c.pairFile()},
	}
	all = slices.Concat(all, required, defaults)
	for _, name := range slices.Sorted(maps.Keys(c.Parameters)) {
		all = append(all, setting{strings.ToLower(name), c.Parameters[name]})
	}
	var b strings.Builder
	b.WriteString("# Written by understudy; changes are lost. Use postgres.parameters in understudy.yaml.\n")
	for i, set := range all {
		overruled := slices.ContainsFunc(all[i+1:], func(o setting) bool { return o.name == set.name })
		if !overruled {
			fmt.Fprintf(&b, "%s = %s\n", set.name, confQuote(set.value))
		}
	}
	return b.String()
}

// socketDirs adds our socket folder to the original ones.
func socketDirs(own, before string) string {
	dirs := []string{own}
	for d := range strings.SplitSeq(before, ",") {
		if d = strings.TrimSpace(d); d != "" && !slices.Contains(dirs, d) {
			dirs = append(dirs, d)
		}
	}
	return strings.Join(dirs, ", ")
}

// listenAddresses returns 127.0.0.1 and the node's address. A loopback address is returned alone:
// nodes that share a machine use the same port on different loopback addresses.
func (c *Config) listenAddresses() string {
	if c.ListenOnAll {
		return "*"
	}
	address := c.Address
	if a, err := netip.ParseAddr(address); err == nil && a.IsLoopback() {
		return address
	}
	return "127.0.0.1," + address
}

// UpdateStatic rewrites the settings of a prepared server, if this version or the Config has other
// ones, and reloads them. Some take effect only when the server next starts. If PostgreSQL rejects
// the new settings, the old ones stay.
//
// It also writes the files that were deleted from conf.d. A new dynamic file has no upstream and a
// locked quorum.
func (s *Settings) UpdateStatic(ctx context.Context) (err error) {
	defer wrap(&err, "update %s", s.cfg.staticFile())
	if !exists(s.cfg.own("original.json")) || !exists(s.cfg.pairFile()) { // after DeleteKey, TLS must stay off
		return nil
	}
	old, err := s.user.readOptional(s.cfg.staticFile())
	if err != nil {
		return err
	}
	before, err := s.readOriginals()
	if err != nil || old == s.cfg.staticConf(before.Sockets) && exists(s.cfg.dynamicFile()) {
		return err
	}
	if err := s.createDynamic(); err != nil {
		return err
	}
	if err := s.writeStatic(ctx); err != nil {
		s.updateFailed.Store(true)
		if old != "" {
			err = errors.Join(err, s.user.writeFile(s.cfg.staticFile(), old, 0o640))
		}
		return err
	}
	if s.data.postmaster() == 0 {
		return nil
	}
	return s.reload(ctx)
}

// staticProblem returns a problem if UpdateStatic has failed and the old settings are still in
// place, or "". It leaves out the error, which may quote a value.
func (s *Settings) staticProblem() string {
	if !s.updateFailed.Load() {
		return ""
	}
	before, _ := s.readOriginals()
	if text, _ := s.user.readOptional(s.cfg.staticFile()); text == s.cfg.staticConf(before.Sockets) {
		return ""
	}
	return "PostgreSQL keeps its old settings, and a clone may fail; 'journalctl -u understudy-postgres-helper' says why; " +
		"correct the cause, usually postgres.parameters in understudy.yaml, and restart that unit"
}

// createDynamic writes the dynamic file, unless it exists.
func (s *Settings) createDynamic() error {
	if exists(s.cfg.dynamicFile()) {
		return nil
	}
	if err := s.user.makeDir(s.cfg.confDir(), 0o755); err != nil {
		return err
	}
	// A server may still show the generation of a deleted file. The new one must be higher, or
	// changes would count as in effect before the server has read them.
	d := parseDynamic("")
	d.generation = int(time.Now().Unix())
	s.mu.Lock()
	defer s.mu.Unlock()
	s.written = nil // or edit could take the new file for an older copy
	return s.user.writeFile(s.cfg.dynamicFile(), d.text(), 0o640)
}

// dynamic holds conf.d/understudy-dynamic.conf, the settings that change with the node's role.
type dynamic struct {
	conninfo   string
	slot       string
	standbys   string // synchronous_standby_names
	generation int    // counts changes; a session that shows it has read the file
}

const generationSetting = "understudy.generation"

func (d dynamic) text() string {
	return fmt.Sprintf("# Written by understudy; changes are lost.\nprimary_conninfo = %s\nprimary_slot_name = %s\n"+
		"synchronous_standby_names = %s\n%s = '%d'\n",
		confQuote(d.conninfo), confQuote(d.slot), confQuote(d.standbys), generationSetting, d.generation)
}

// parseDynamic is the inverse of text. A power failure can leave the file empty, which means no
// upstream and a locked quorum.
func parseDynamic(text string) dynamic {
	d := dynamic{standbys: standbyNames(lockedQuorum)}
	for line := range strings.Lines(text) {
		name, value, ok := strings.Cut(strings.TrimSpace(line), " = '")
		if !ok {
			continue
		}
		value = confUnescape.Replace(strings.TrimSuffix(value, "'"))
		switch name {
		case "primary_conninfo":
			d.conninfo = value
		case "primary_slot_name":
			d.slot = value
		case "synchronous_standby_names":
			d.standbys = value
		case generationSetting:
			d.generation, _ = strconv.Atoi(value)
		}
	}
	return d
}

// conninfo returns the connection string for connecting to up as ReplicaRole. The server and its
// tools read the certificates as SystemUser.
func (c *Config) conninfo(up Upstream, more ...setting) string {
	all := append([]setting{
		{"host", up.Address},
		{"port", strconv.Itoa(up.Port)},
		{"user", ReplicaRole},
		{"application_name", c.NodeName},
		{"sslmode", "verify-full"},
		{"sslrootcert", c.own("ca.crt")},
		{"sslcert", c.pairFile()},
		{"sslkey", c.pairFile()},
		{"sslcrl", c.own("none.crl")}, // no such file; a ~/.postgresql/root.crl would refuse our CA
		{"gssencmode", "disable"},
		{"connect_timeout", "2"},
		{"keepalives", "1"},
		{"keepalives_idle", "2"},
		{"keepalives_interval", "1"},
		{"keepalives_count", "3"},
		{"tcp_user_timeout", "5000"},
	}, more...)
	words := make([]string, len(all))
	for i, set := range all {
		words[i] = set.name + "=" + conninfoQuote(set.value)
	}
	return strings.Join(words, " ")
}

func conninfoQuote(v string) string {
	if v != "" && !strings.ContainsAny(v, ` '\`) {
		return v
	}
	return "'" + strings.NewReplacer(`\`, `\\`, `'`, `\'`).Replace(v) + "'"
}

// upstreamOf returns the host of a string that conninfo built.
func upstreamOf(conninfo string) (address string) {
	for word := range strings.FieldsSeq(conninfo) {
		if v, ok := strings.CutPrefix(word, "host="); ok {
			address = v
		}
	}
	return address
}

func (u Upstream) String() string {
	return fmt.Sprintf("%s (%s)", u.Name, net.JoinHostPort(u.Address, strconv.Itoa(u.Port)))
}

// writeStatic writes conf.d/understudy.conf, checks that it takes effect, and raises the limits.
func (s *Settings) writeStatic(ctx context.Context) error {
	if err := s.installStatic(ctx, s.cfg.DataDir); err != nil {
		return err
	}
	return s.fitToData(ctx)
}

// fitToData checks that the settings name the data directory, and raises the limits to its needs.
func (s *Settings) fitToData(ctx context.Context) error {
	if err := s.checkDataDirectory(ctx); err != nil {
		return err
	}
	if err := s.user.remove(s.cfg.limitsFile()); err != nil { // Parameters may be higher now
		return err
	}
	return s.RaiseLimits(ctx)
}

// installStatic writes conf.d/understudy.conf, and checks that it takes effect for a server on dir.
func (s *Settings) installStatic(ctx context.Context, dir string) error {
	if err := s.cfg.CheckParameters(); err != nil {
		return err
	}
	before, err := s.readOriginals()
	if err != nil {
		return err
	}
	if err := s.user.writeFile(s.cfg.staticFile(), s.cfg.staticConf(before.Sockets), 0o640); err != nil {
		return err
	}
	return s.checkStatic(ctx, dir)
}

// checkStatic fails unless conf.d/understudy.conf takes effect for a server on dir.
func (s *Settings) checkStatic(ctx context.Context, dir string) error {
	return s.checkInEffect(ctx, dir, setting{"hba_file", s.cfg.own("pg_hba.conf")}, setting{"restart_after_crash", "off"})
}

func (s *Settings) checkDataDirectory(ctx context.Context) error {
	return s.checkInEffect(ctx, s.cfg.DataDir, setting{"data_directory", s.cfg.DataDir})
}

// prepareFor writes the files in conf.d. It fails if PostgreSQL would reject the configuration once
// dir is the data directory. The old settings then stay.
func (s *Settings) prepareFor(ctx context.Context, dir string) error {
	// Ignore other errors. The present data directory may be missing, or have invalid settings.
	if err := s.checkDataDirectory(ctx); errors.Is(err, ErrOverridden) {
		return err
	}
	if err := s.createDynamic(); err != nil {
		return err
	}
	old, err := s.user.readOptional(s.cfg.staticFile())
	if err != nil {
		return err
	}
	if err = s.installStatic(ctx, dir); err != nil && old != "" {
		err = errors.Join(err, s.user.writeFile(s.cfg.staticFile(), old, 0o640))
	}
	return err
}

// checkInEffect fails if the configuration files give a setting another value for a server on dir.
func (s *Settings) checkInEffect(ctx context.Context, dir string, settings ...setting) error {
	for _, want := range settings {
		got, err := s.data.configuredIn(ctx, dir, want.name)
		if err != nil {
			return err
		}
		if got != want.value {
			return fmt.Errorf("%w: %s is %q and not %q; %s must have the line include_dir = 'conf.d'. "+
				"No later line, and no file in conf.d that sorts after understudy.conf, may set %s",
				ErrOverridden, want.name, got, want.value, s.cfg.ConfigFile, want.name)
		}
	}
	return nil
}

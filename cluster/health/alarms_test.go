package health

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// alarmCases spoil a healthy cluster, and name the alarms that follow.
var alarmCases = []struct {
	want  string
	spoil func(s *Snapshot, a, b *Node)
}{
	{"", func(*Snapshot, *Node, *Node) {}},
	{"critical no-active", func(s *Snapshot, _, b *Node) { s.View.Leader.Held, b.Report.Streaming = false, false }},
	{"critical outdated b", func(_ *Snapshot, _, b *Node) { b.Report.ConsulOutdated = true }},
	{"critical cut-off", func(s *Snapshot, _, _ *Node) { s.CutOff, s.NoConsul = "alone", "no leader" }},
	{"critical no-consul", func(s *Snapshot, _, _ *Node) { s.NoConsul = "no leader" }},
	{"critical unprotected", func(s *Snapshot, _, _ *Node) { s.View.Sync.K = 0 }},
	{"critical unprotected, warning offline b", func(s *Snapshot, _, b *Node) {
		s.View.Info.Options, b.Online, b.Report = cluster.Options{"sync_mode": "strict"}, false, cluster.Report{}
	}},
	{"critical unprotected", func(s *Snapshot, a, _ *Node) { // the sync key keeps the lower k
		s.View.Info.Options, a.Report.Quorum = cluster.Options{"sync_mode": "strict"}, cluster.Quorum{Members: []string{"b", "c"}, K: 2}
	}},
	{"", func(s *Snapshot, a, _ *Node) {
		s.View.Info.Options, a.Report.Quorum = cluster.Options{"sync_mode": "strict"}, cluster.Quorum{Members: []string{"b", "c"}, K: 1}
	}},
	{"warning replication b", func(_ *Snapshot, a, _ *Node) { a.Report.Position.LSN = 1 << 30 }},
	{"warning replication b", func(_ *Snapshot, _, b *Node) { b.Report.Streaming = false }},
	{"warning replication b", func(_ *Snapshot, _, b *Node) { b.Report.ReplayHangs = true }},
	{"critical wal-hangs a", func(_ *Snapshot, a, _ *Node) { a.Report.WALHangs = true }},
	{"critical logins", func(_ *Snapshot, a, b *Node) { a.Report.LoginsWait, b.Report.LoginsWait = true, true }},
	{"critical application a", func(_ *Snapshot, a, _ *Node) { a.Failing["services"] = "web does not run" }},
	{"warning application a", func(_ *Snapshot, a, b *Node) {
		a.Report.Checks, b.Report.Checks = cluster.AppChecks{{Status: cluster.AppFailing, Output: "503", Alarm: true}}, cluster.AppChecks{{Alarm: true}}
	}},
	{"warning application b", func(_ *Snapshot, a, b *Node) {
		units := []cluster.Unit{{Name: "worker", Leader: true, Running: cluster.Yes}}
		a.Report.Services, b.Report.Services = units, units
	}},
	{"critical address a", func(_ *Snapshot, a, b *Node) {
		a.Report.Address.Address, b.Report.Address.Address = "10.0.0.50/24", "10.0.0.50/24"
	}},
	{"warning address b", func(_ *Snapshot, a, _ *Node) {
		a.Report.Address = cluster.AddressReport{Address: "10.0.0.50/24", Held: true}
	}},
	{"warning address b", func(_ *Snapshot, a, b *Node) { setAddress(a, b, cluster.Yes, cluster.No) }},
	{"critical address a", func(_ *Snapshot, a, b *Node) { setAddress(a, b, cluster.No, cluster.Yes) }},
	{"", func(_ *Snapshot, a, b *Node) { setAddress(a, b, cluster.Yes, cluster.Unknown) }},
	{"", func(_ *Snapshot, a, b *Node) { setAddress(a, b, cluster.No, cluster.No) }},
	{"warning daemon w", func(s *Snapshot, _, _ *Node) { s.Nodes[2].Report.Vitals.HasConsul = false }},
	{"warning files b", func(_ *Snapshot, a, _ *Node) {
		a.Report.Files.Peers = map[string]cluster.FilesLag{"b": {Changes: 1, AgeMs: 31_000}}
	}},
	{"critical files a", func(_ *Snapshot, a, _ *Node) { a.Report.Files.OldCopy = "/data is an old copy" }},
	{"warning files b", func(_ *Snapshot, _, b *Node) { b.Report.Files.OldCopy = "/data is an old copy" }},
	{"critical files a", func(_ *Snapshot, a, _ *Node) { a.Report.Files.Problem, a.Report.Files.Broken = "no marker", true }},
	{"warning files b", func(_ *Snapshot, _, b *Node) { b.Report.Files.Problem, b.Report.Files.Broken = "no marker", true }},
	{"warning files a", func(_ *Snapshot, a, _ *Node) { a.Report.Files.Unlinked = "log is open" }},
	{"warning files a", func(_ *Snapshot, a, _ *Node) { a.Failing["files"] = "its marker is missing" }},
	{"", func(_ *Snapshot, _, b *Node) { // a bulk upload
		b.Report.Files.Complete, b.Report.Files.Lacks = cluster.No, cluster.FilesLag{Changes: 1, AgeMs: 9000}
		b.Failing["files"] = "lacks 1 change"
	}},
	{"", func(_ *Snapshot, _, b *Node) { b.Failing["files"] = "lacks 1 change" }}, // it has just caught up
	{"warning files b", func(_ *Snapshot, _, b *Node) {
		b.Report.Files.Complete, b.Report.Files.Lacks = cluster.No, cluster.FilesLag{Changes: 1, AgeMs: 9000}
		b.Failing["files"] = "its marker is missing"
	}},
	{"warning files-decision", func(_ *Snapshot, a, _ *Node) { a.Report.Files.Warnings = []string{"a removal is held"} }},
	{"warning unlogged", func(_ *Snapshot, a, _ *Node) { a.Report.Settings.Unlogged = "public.cart of database shop" }},
	{"", func(_ *Snapshot, _, b *Node) { b.Report.Settings.Unlogged = "public.cart of database shop" }}, // an old report
	{"", func(s *Snapshot, a, _ *Node) {
		s.View.Info.Options, a.Report.Settings.Unlogged = cluster.Options{"allow_unlogged": "true"}, "public.cache of database shop"
	}},
	{"warning kept-writes b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.KeptWrites = []string{"x"} }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Settings.Problem = "overridden" }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Settings.MovedWAL = true }},
	{"warning config b", func(_ *Snapshot, _, b *Node) {
		b.Report.Settings.AsyncCommits = "ALTER SYSTEM RESET synchronous_commit"
	}},
	{"", func(_ *Snapshot, _, b *Node) {
		b.Report.Settings.AsyncCommits = "ALTER ROLE app RESET synchronous_commit"
	}}, // an old report
	{"warning config b", func(_ *Snapshot, a, b *Node) { setReadOnly(a, "off"); setReadOnly(b, "on") }},
	{"warning config a", func(_ *Snapshot, a, b *Node) { setReadOnly(a, "on"); setReadOnly(b, "off") }},
	{"", func(_ *Snapshot, a, b *Node) { setReadOnly(a, "on"); setReadOnly(b, "on") }},
	{"", func(_ *Snapshot, _, b *Node) { setReadOnly(b, "on") }}, // a has a former version
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Incompatible, b.Report.Warning = true, "no locale" }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.ConfigProblem = "is invalid" }},
	{"warning config a", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Folders = map[string][]string{"/new": nil} }},
	{"warning config b", func(_ *Snapshot, _, b *Node) {
		b.Report.Vitals.Folders, b.Report.Files.Folders = map[string][]string{"/data": nil}, map[string][]string{"/data": {"*.lock"}}
	}},
	{"warning files b", func(_ *Snapshot, _, b *Node) {
		b.Report.Vitals.Folders, b.Report.Files = map[string][]string{"/data": nil}, cluster.FilesReport{}
	}},
	{"", func(_ *Snapshot, _, b *Node) {
		b.Report.Vitals.Folders, b.Report.Files.Folders = map[string][]string{"/data": nil}, map[string][]string{"/data": {}}
	}},
	{"warning config b", func(_ *Snapshot, a, b *Node) {
		a.Report.Files.Folders, b.Report.Files.Folders = map[string][]string{"/data": {"*.lock"}}, map[string][]string{"/data": nil}
	}},
	{"", func(_ *Snapshot, a, b *Node) { // the check files covers a folder that a node lacks
		a.Report.Files.Folders = map[string][]string{"/data": {}, "/new": {"*.lock"}}
		b.Report.Files.Folders = map[string][]string{"/data": nil}
	}},
	{"warning config a", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.EtcPaths = map[string][]string{"/etc/app": nil} }},
	{"", func(_ *Snapshot, a, b *Node) { setEtcUnits(a, "web", "api"); setEtcUnits(b, "api", "web") }},
	{"warning config b", func(_ *Snapshot, a, b *Node) { setEtcUnits(a, "web"); setEtcUnits(b) }},
	{"warning config b", func(_ *Snapshot, a, b *Node) {
		setEtcUnits(a, "web")
		setEtcUnits(b, "web")
		b.Report.Config[0].Units = nil
	}},
	{"", func(_ *Snapshot, a, b *Node) { // b has a former version
		setEtcUnits(a, "web")
		setEtcUnits(b)
		b.Report.Vitals.EtcPaths = nil
	}},
	{"warning disk b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.Disks = []cluster.Disk{{Free: 1 << 30, Size: 20 << 30}} }},
	{"warning disk b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.FullTempDirs = []string{"/tmp"} }},
	{"critical disk a", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.StateLost = true }},
	{"critical disk b", func(_ *Snapshot, _, b *Node) {
		b.Failing["storage"], b.Report.Vitals.Disks = "is full", []cluster.Disk{{Size: 20 << 30}}
	}},
	{"critical disk a, warning disk b", func(_ *Snapshot, a, b *Node) {
		disks := []cluster.Disk{{Path: "/database", Free: 1 << 30, Size: 20 << 30}, {Path: "/folder", Free: 1 << 20, Size: 20 << 30}}
		a.Report.Vitals.Disks, b.Report.Vitals.Disks = disks, disks
	}},
	{"warning disk a", func(_ *Snapshot, a, _ *Node) {
		a.Report.Vitals.Disks = []cluster.Disk{{Free: 50 << 20, Size: 60 << 20}}
	}},
	{"warning disk a", func(_ *Snapshot, a, b *Node) {
		a.Report.Vitals.Disks = []cluster.Disk{{Free: 19 << 30, Size: 20 << 30, FreeInodes: 90_000, Inodes: 1_000_000}}
		b.Report.Vitals.Disks = []cluster.Disk{{Free: 19 << 30, Size: 20 << 30, FreeInodes: 2_000_000, Inodes: 100_000_000}}
	}},
	{"critical disk a, warning disk b", func(_ *Snapshot, a, b *Node) {
		disks := []cluster.Disk{{Free: 19 << 30, Size: 20 << 30, Inodes: 1_000_000}}
		a.Report.Vitals.Disks, b.Report.Vitals.Disks = disks, disks
	}},
	{"warning certificate b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.CertExpires = now.Add(29 * day) }},
	{"critical certificate", func(_ *Snapshot, a, b *Node) { a.Report.Vitals.CAExpires, b.Report.Vitals.CAExpires = now, now }},
	{"warning clock a", func(s *Snapshot, _, b *Node) { b.ClockAhead, s.Nodes[2].ClockAhead = time.Minute, time.Minute }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.ClosedPorts = []string{"10.0.0.3:8009"} }},
	{"", func(s *Snapshot, _, b *Node) { setRoundTrip(s, b, 100*time.Millisecond, "1") }},
	{"warning daemon b", func(s *Snapshot, _, b *Node) { setRoundTrip(s, b, 150*time.Millisecond, "1") }},
	{"", func(s *Snapshot, _, b *Node) { setRoundTrip(s, b, 150*time.Millisecond, "2") }},
	{"warning daemon b", func(s *Snapshot, _, b *Node) { setRoundTrip(s, b, 250*time.Millisecond, "10") }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.UnitsRefused = true }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Failing["postgres-port"] = "does not accept connections" }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Failing["postgres-answer"] = "does not answer a query" }},
	{"warning replication b", func(_ *Snapshot, _, b *Node) { // as during a clone
		b.Report.Streaming, b.Failing["postgres-port"] = false, "does not accept connections"
	}},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.Disabled = []string{"understudy-consul.service"} }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.Crashing = []string{"understudy-consul.service"} }},
	{"warning daemon a", func(_ *Snapshot, a, _ *Node) { a.Report.WatcherDown = true }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals = cluster.Vitals{} }},
	{"warning backup", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Backups.Problem = "the last one is old" }},
	{"warning backup b", func(_ *Snapshot, _, b *Node) {
		b.Report.Vitals.Backups = cluster.BackupReport{Problem: "backups are on"}
	}},
	{"", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.Backups = cluster.BackupReport{} }}, // not read yet
	{"warning backup", func(_ *Snapshot, a, b *Node) { // b cannot copy the section from a
		a.Report.Vitals.Backups = cluster.BackupReport{Problem: "backups are on"}
		b.Report.Vitals.Backups = a.Report.Vitals.Backups
	}},
	{"critical backup-drill", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Backups.DamagedOn = "b" }},
	{"warning backup-drill", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Backups.FilesFailedVerify = true }},
	{"warning backup-drill", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Backups.DrillProblem = "it has failed" }},
	{"critical restore", func(s *Snapshot, _, _ *Node) { s.View.Info.Restore = &cluster.Restore{Node: "a"} }},
	{"warning job-failed", func(_ *Snapshot, a, _ *Node) {
		a.Report.Vitals.Jobs = cluster.JobsReport{At: now, Jobs: []cluster.JobSummary{{Name: "mail", LastFailure: now.Add(-time.Hour)}}}
	}},
	{"warning jobs a", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Jobs.Problem = "no runner answers" }},
	{"warning jobs b", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.Jobs.Declared = "only on a" }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Ports.Status, b.Report.Vitals.StatusPort = 8008, 9008 }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Ports.Postgres, b.Report.Vitals.Ports.Postgres = 8008, 5432 }},
	{"", func(_ *Snapshot, _, b *Node) { b.Ports.Postgres = 5432; b.Report.Vitals.Ports = b.Ports }},
	{"warning channel", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.ChannelProblem = "mail: refused" }},
	{"warning paused", func(s *Snapshot, _, _ *Node) { s.View.Info.Paused, s.View.Leader.Held = &cluster.Pause{}, false }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.RaftBehind = true }},
	{"warning daemon b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.RaftLost = true }},
	{"critical disk b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.RaftLost, b.Report.Vitals.StateLost = true, true }},
	{"warning daemon", func(_ *Snapshot, a, _ *Node) { a.Report.Vitals.StrayServers = []string{"10.0.0.3"} }},
	{"warning paused", func(s *Snapshot, _, b *Node) {
		b.Options = cluster.Options{"no_failover": "true"}
		s.View.Nodes["b"] = b.Node
	}},
	{"", func(s *Snapshot, a, _ *Node) {
		a.Options = cluster.Options{"no_failover": "true"}
		s.View.Nodes["a"] = a.Node
	}},
	{"critical paused", func(s *Snapshot, _, _ *Node) { s.View.Info.Options = cluster.Options{"no_failover": "true"} }},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Programs = map[string]string{"bill.timer": "masked"} }},
	{"warning config b", func(_ *Snapshot, a, b *Node) {
		a.Report.Programs, b.Report.Programs = map[string]string{"worker": "6f1e"}, map[string]string{"worker": "missing"}
	}},
	{"warning config b", func(_ *Snapshot, _, b *Node) { b.Report.Programs = map[string]string{"bill.timer": "not installed"} }},
	{"", func(_ *Snapshot, a, b *Node) { // an upgrade, and a program in a home directory
		a.Report.Programs = map[string]string{"worker": "6f1e", "bot": "missing"}
		b.Report.Programs = map[string]string{"worker": "98ea", "bot": "missing"}
	}},
	{"warning certificate b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.UnreadableKey = "node.key" }},
	{"warning certificate b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.NoCAKey = true }},
	{"", func(s *Snapshot, _, _ *Node) { s.Nodes[2].Report.Vitals.NoCAKey = true }}, // it must not ask for the key
	{"warning certificate b", func(_ *Snapshot, _, b *Node) { b.Report.Vitals.RenewalStuck = true }},
	{"warning maintenance", func(s *Snapshot, a, b *Node) {
		b.Report.Checks = cluster.AppChecks{{Status: cluster.AppPassing}}
		s.View.Info.Maintenance, a.Report.Checks = &cluster.Maintenance{}, cluster.AppChecks{{Status: cluster.AppFailing}}
	}},
}

func TestAlarms(t *testing.T) {
	seen := map[Kind]bool{}
	for _, tc := range alarmCases {
		s := healthy()
		tc.spoil(&s, &s.Nodes[0], &s.Nodes[1])
		var got []string
		for _, a := range Alarms(s) {
			got, seen[a.Kind] = append(got, strings.TrimSpace(string(a.Severity)+" "+string(a.Kind)+" "+a.Node)), true
			if a.Text == "" || strings.HasSuffix(a.Text, ":") || a.Remedy == "" {
				t.Errorf("%+v does not say what is wrong and what to do", a)
			}
		}
		if strings.Join(got, ", ") != tc.want {
			t.Errorf("got %q, want %q", got, tc.want)
		}
	}
	for _, rule := range Kinds() {
		if !seen[rule.Kind] {
			t.Errorf("no case raises %s", rule.Kind)
		}
	}
}

func TestNoAlarmClearsWhileTheMonitorsAreDown(t *testing.T) {
	for _, tc := range alarmCases {
		s := healthy()
		tc.spoil(&s, &s.Nodes[0], &s.Nodes[1])
		raised := Alarms(s)
		for i := range s.Nodes {
			s.Nodes[i].Report.Vitals = cluster.Vitals{}
		}
		for _, a := range raised {
			stays := slices.ContainsFunc(Alarms(s), func(b Alarm) bool { return b.Key() == a.Key() })
			if !stays && s.CanJudge(a) {
				t.Errorf("the alarm %q clears; add %s to fromVitals in kinds.go", a.Text, a.Kind)
			}
		}
	}
}

// When the network heals, a node reaches the majority's active node before its own verdict changes.
func TestCutOffNodeDoesNotCallTheMajorityAMinority(t *testing.T) {
	for mode, want := range map[cluster.Mode]string{cluster.MajorityMode: "b is cut off", cluster.AtRiskMode: "a serves a minority"} {
		s := healthy()
		s.Self, s.CutOff, s.Nodes[0].Report.Mode = "b", "alone", mode
		if got := Alarms(s)[0].Text; !strings.HasPrefix(got, want) {
			t.Errorf("a is in the mode %s: got %q, want %q", mode, got, want)
		}
	}
}

func TestAnotherCADoesNotHealByItself(t *testing.T) {
	s := healthy()
	s.Self, s.CutOff = "b", "1 of 3 voters answer, and 2 have another CA; this node may have been removed"
	if got := Alarms(s)[0].Remedy; !strings.Contains(got, "A host is from before a new CA") {
		t.Errorf("got %q", got)
	}
}

// The reason for a standby's state may be days old, and does not say why it has stopped streaming.
func TestReplicationAlarmOmitsAnOldReason(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.Streaming, s.Nodes[1].Report.Reason = false, "stopped, and running as a standby again"
	got := Alarms(s)
	if !slices.ContainsFunc(got, func(a Alarm) bool { return strings.HasSuffix(a.Text, "standby: its PostgreSQL receives no WAL") }) {
		t.Errorf("got %v", got)
	}
}

func TestAStrayServerIsNotClearedWithoutTheMonitor(t *testing.T) {
	s := healthy()
	s.Nodes[0].Report.Vitals = cluster.Vitals{}
	if s.CanJudge(Alarm{Kind: Daemon}) {
		t.Error("the alarm clears while the active node's monitor is down")
	}
}

// A member that was reverted to its former address has two votes, and only the stray one runs.
func TestAStrayServerStaysUntilTheSilentVotersAreGone(t *testing.T) {
	s := healthy()
	s.Nodes[0].Report.Vitals.StrayServers = []string{"10.0.0.9"}
	before, _, found := strings.Cut(Alarms(s)[0].Remedy, "teardown")
	if !found || !strings.Contains(before, "start or remove") {
		t.Errorf("the remedy can cost Consul its quorum: %s", Alarms(s)[0].Remedy)
	}
}

// no_failover can be set for good. Its alarm must not hide a pause that somebody has forgotten.
func TestAPauseIsNewsDespiteNoFailover(t *testing.T) {
	s := healthy()
	b := s.View.Nodes["b"]
	b.Options = cluster.Options{"no_failover": "true"}
	s.View.Nodes["b"] = b
	before := Alarms(s)[0]
	s.View.Info.Paused = &cluster.Pause{}
	if now := Alarms(s)[0]; !now.IsWorseThan(before) {
		t.Errorf("%q is not sent after %q", now.Text, before.Text)
	}
}

func TestAlarmSaysOnceWhyAStandbyCannotTakeOver(t *testing.T) {
	const port, answer = "does not accept connections: connection refused", "does not answer a query: no answer in time"
	const expired = "TTL expired (last output before timeout follows): "
	for want, failing := range map[string]map[string]string{
		"b streams, but cannot take over, because its PostgreSQL " + port:   {"postgres-port": port, "postgres-answer": answer},
		"b streams, but cannot take over, because its PostgreSQL " + answer: {"postgres-answer": answer},
		// These results are old. PostgreSQL may have started since.
		"consul does not work on b":       {"postgres-port": port, cluster.SerfHealth: "Agent not live or unreachable"},
		"check-runner does not work on b": {"postgres-port": expired + port, "storage": cluster.NoResult},
	} {
		s := healthy()
		s.Nodes[1].Failing = failing
		got := Alarms(s)
		if len(got) != 1 || got[0].Text != want || strings.Contains(got[0].Remedy, "firewall") != strings.HasSuffix(want, port) {
			t.Errorf("got %+v, want %q", got, want)
		}
	}
}

// setAddress lets a hold the address, and says which nodes have an address_command.
func setAddress(a, b *Node, commandOnA, commandOnB cluster.Tri) {
	a.Report.Address = cluster.AddressReport{Address: "10.0.0.50/24", Held: true, ByCommand: commandOnA}
	b.Report.Address = cluster.AddressReport{Address: "10.0.0.50/24", ByCommand: commandOnB}
}

// 'nodes get' says nothing more about this state.
func TestRemedyForAFailedNode(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.State, s.Nodes[1].Report.Streaming = cluster.Failed, false
	if got := Alarms(s); !slices.ContainsFunc(got, func(a Alarm) bool { return strings.Contains(a.Remedy, "A node's state is failed") }) {
		t.Errorf("no alarm names the guide: %+v", got)
	}
}

// setEtcUnits makes a node list one current path under config:, with the units.
func setEtcUnits(n *Node, units ...string) {
	n.Report.Vitals.EtcPaths = map[string][]string{"/etc/app": units}
	n.Report.Config = []cluster.ConfigStatus{{Path: "/etc/app", Revision: cluster.ConfigRevision{ID: "1"}, Units: units}}
}

func setReadOnly(n *Node, value string) {
	n.Report.Settings.Compared = cluster.PostgresSettings{"default_transaction_read_only": value}
}

// setRoundTrip puts the witness at a distance from n.
func setRoundTrip(s *Snapshot, n *Node, d time.Duration, multiplier string) {
	s.View.Info.Options = cluster.Options{"check_ttl_multiplier": multiplier}
	s.Nodes[2].Address = "10.0.0.3"
	n.Report.Vitals.RoundTrips = map[string]time.Duration{"10.0.0.3": d}
}

package health

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

var now = time.Date(2026, 12, 24, 3, 0, 0, 0, time.UTC)

// healthy returns the active node a, the standby b and the witness w.
func healthy() Snapshot {
	s := Snapshot{At: now, Self: "a", View: cluster.View{
		Info: &cluster.Info{}, Nodes: map[string]cluster.Node{}, Leader: cluster.Leader{Node: "a", Held: true, Ready: true},
		Sync: cluster.SyncSet{Active: "a", Members: []string{"b"}, K: 1},
	}}
	for _, name := range []string{"a", "b", "w"} {
		n := Node{Node: cluster.Node{Name: name, Kind: cluster.Manager}, Online: true, Failing: map[string]string{}}
		n.Report = cluster.Report{State: cluster.Standby, Streaming: true, LagBytes: new(int64(0)), Files: cluster.FilesReport{At: now, Complete: cluster.Yes},
			Vitals: cluster.Vitals{At: now, HasConsul: true, Channels: []string{"mail"}, CertExpires: now.AddDate(1, 0, 0), Backups: cluster.BackupReport{Configured: true},
				Disks: []cluster.Disk{{Free: 30 << 30, Size: 4 << 40}}}}
		switch name {
		case "a":
			n.Report.State, n.Report.Streaming, n.Report.Mode = cluster.Active, false, cluster.MajorityMode
		case "w":
			n.Kind, n.Report = cluster.Witness, cluster.Report{State: cluster.WitnessState, Vitals: n.Report.Vitals}
		}
		s.Nodes, s.View.Nodes[name] = append(s.Nodes, n), n.Node
	}
	return s
}

func TestEveryCheckRaisesAnAlarm(t *testing.T) {
	exempt := map[cluster.Check]string{
		cluster.CheckRole: "the node's report raises no-active or replication",
	}
	for check := range cluster.Checks() {
		s := healthy()
		s.Nodes[1].Failing[string(check)] = "it fails"
		switch raised, reason := len(Alarms(s)) > 0, exempt[check]; {
		case !raised && reason == "":
			t.Errorf("nobody is alerted when the check %s fails; see \"Add an alarm\" in CONTRIBUTING.md, or exempt it here", check)
		case raised && reason != "":
			t.Errorf("the check %s raises an alarm; remove its exemption", check)
		}
		alarms := Alarms(s)
		s.Nodes[1].Failing[string(check)] = cluster.NoResult
		if len(alarms) > 0 && alarms[0].Kind != Daemon && s.CanJudge(alarms[0]) {
			t.Errorf("the alarm for %s clears when check-runner dies; add its kind to fromChecks in kinds.go", check)
		}
	}
}

// A runner that was taken over can report any text. It must not forge lines in a mail or a log.
func TestAlarmsHaveOneShortLine(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.Files.Problem = "x\r\nBcc: thief@example.org\x1b[2J" + strings.Repeat("x", 1<<20)
	if text := Alarms(s)[0].Text; len(text) > 400 || strings.ContainsAny(text, "\r\n\x1b") {
		t.Errorf("got %.500q", text)
	}
}

// A wrong disk makes a node hand over. The files that it wrote there are still missing afterwards.
func TestWarningAboutFilesOutlastsAHandOver(t *testing.T) {
	s := healthy()
	s.Nodes[0].Report.Files.Warnings = []string{"a removal is held"}
	key := Alarms(s)[0].Key()
	s.Nodes[1].Report.Files.Warnings = []string{"b wrote to the wrong disk"}
	for _, want := range []string{"a removal is held; b wrote to the wrong disk", "b wrote to the wrong disk"} {
		if got := Alarms(s); len(got) != 1 || got[0].Key() != key || got[0].Text != want {
			t.Errorf("got %v, want %s: %s", got, key, want)
		}
		s.Nodes[0].Report.Files.Warnings = nil
	}
}

func TestAFailingCheckIsNamedOnce(t *testing.T) {
	s, check := healthy(), cluster.AppCheck{Name: "login", Status: cluster.AppFailing, Output: "port 4001 refused"}
	s.Nodes[0].Report.Checks, s.Nodes[0].Failing["services"] = cluster.AppChecks{check}, check.Failure()
	if text := Alarms(s)[0].Text; strings.Count(text, "login") != 1 {
		t.Errorf("got %q", text)
	}
	s.Nodes[0].Report.Checks[0].Output = "port 4002 refused" // Consul has an earlier output
	if text := Alarms(s)[0].Text; strings.Count(text, "login") != 1 {
		t.Errorf("after the output has changed, got %q", text)
	}
}

func TestAlarmSaysThatAHealWaitsForThePause(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.Streaming, s.Nodes[1].Report.Partition = false, &cluster.Partition{Active: "b"}
	for _, pause := range []*cluster.Pause{nil, {}} {
		s.View.Info.Paused = pause
		waits := slices.ContainsFunc(Alarms(s), func(a Alarm) bool { return strings.Contains(a.Text, "the heal waits") })
		if waits != (pause != nil) {
			t.Errorf("paused is %t, and the alarms are %v", pause != nil, Alarms(s))
		}
	}
}

func TestCommitsThatSkipTheStandbysRaiseAnAlarm(t *testing.T) {
	s := healthy()
	s.Nodes[0].Report.Settings.AsyncCommits = "ALTER DATABASE shop RESET synchronous_commit"
	if got := Alarms(s); len(got) != 1 || got[0].Kind != Unprotected || !strings.Contains(got[0].Text, "DATABASE shop") {
		t.Errorf("got %v", got)
	} else if !strings.Contains(got[0].Remedy, "restart the application") {
		t.Errorf("open sessions keep the setting, but the remedy is %q", got[0].Remedy)
	}
	s.Nodes[1].Report.Settings.AsyncCommits = "ALTER SYSTEM RESET synchronous_commit"
	s.View.Info.Options = cluster.Options{"sync_mode": "async"}
	if got := Alarms(s); len(got) != 0 {
		t.Errorf("with sync_mode async: got %v", got)
	}
}

func TestClientThatConfirmsInPlaceOfAStandbyRaisesAnAlarm(t *testing.T) {
	s := healthy()
	const client = "b (user feed, from 10.0.0.9)"
	s.Nodes[0].Report.Settings.FalseStandby = client
	if got := Alarms(s); len(got) != 1 || got[0].Kind != Unprotected || got[0].Severity != Critical || !strings.Contains(got[0].Text, client) {
		t.Errorf("got %v", got)
	}
}

// RaiseAfter panics for a kind without a row, and doctor would leave it out.
func TestEveryKindHasARow(t *testing.T) {
	source, err := os.ReadFile("kinds.go")
	if err != nil {
		t.Fatal(err)
	}
	declared := regexp.MustCompile(`Kind = "(.+)"`).FindAllStringSubmatch(string(source), -1)
	if len(declared) != len(Kinds()) {
		t.Errorf("%d kinds are declared, but Kinds has %d rows", len(declared), len(Kinds()))
	}
	for _, m := range declared {
		if Kind(m[1]).index() < 0 {
			t.Errorf("Kinds has no row for %q", m[1])
		}
	}
}

func TestTheRemedyFitsTheCause(t *testing.T) {
	for want, spoil := range map[string]func(n *Node){
		"Check the host":             func(n *Node) { n.Online = false },
		"Most voters were reverted":  func(n *Node) { n.Online, n.WrongKey = false, true },
		"Free some space":            func(n *Node) { n.Failing[string(cluster.CheckStorage)] = "no space left on device" },
		"journalctl -k":              func(n *Node) { n.Failing[string(cluster.CheckStorage)] = "read-only file system" },
		"understudy-postgres-helper": func(n *Node) { n.Failing[string(cluster.CheckStorage)] = "hangs: a write has not ended for 28s" },
		"divergence apply --yes ID":  func(n *Node) { n.Report.Vitals.KeptWrites = []string{"x"} },
		"reboot without mounting it": func(n *Node) { n.Failing[string(cluster.CheckStorage)] = "missing; " + cluster.MountHint },
	} {
		s := healthy()
		spoil(&s.Nodes[1])
		if alarms := Alarms(s); len(alarms) != 1 || !strings.Contains(alarms[0].Remedy, want) {
			t.Errorf("got %v, want the remedy %q", alarms, want)
		}
	}
}

func TestManagersWithOtherUnits(t *testing.T) {
	web, worker := cluster.Unit{Name: "web"}, cluster.Unit{Name: "worker", Leader: true}
	for name, c := range map[string]struct {
		kind   cluster.Kind
		units  []cluster.Unit
		raised bool
	}{
		"the same":          {cluster.Manager, []cluster.Unit{worker, {Name: "web", Running: cluster.Yes}}, false},
		"one is missing":    {cluster.Manager, []cluster.Unit{web}, true},
		"one more":          {cluster.Manager, []cluster.Unit{web, worker, {Name: "mail"}}, true},
		"always for leader": {cluster.Manager, []cluster.Unit{web, {Name: "worker"}}, true},
		"a runner":          {cluster.Runner, []cluster.Unit{web}, false},
	} {
		s := healthy()
		s.Nodes[0].Report.Services = []cluster.Unit{web, worker}
		s.Nodes[1].Kind, s.Nodes[1].Report.Services = c.kind, c.units
		isRaised := func() bool { return slices.ContainsFunc(Alarms(s), func(a Alarm) bool { return a.Kind == Config }) }
		if isRaised() != c.raised {
			t.Errorf("%s: the alarms are %v", name, Alarms(s))
		}
		if s.Nodes[0].Online, s.Nodes[0].Report = false, (cluster.Report{}); isRaised() {
			t.Errorf("%s, and the active node does not answer: the alarms are %v", name, Alarms(s))
		}
	}
}

func TestManagersWithOtherChecks(t *testing.T) {
	login, queue := cluster.AppCheck{Name: "login", Unit: "web"}, cluster.AppCheck{Name: "queue", Unit: "worker"}
	for name, c := range map[string]struct {
		kind   cluster.Kind
		checks cluster.AppChecks
		raised bool
	}{
		"the same":       {cluster.Manager, cluster.AppChecks{{Name: "queue", Unit: "worker", Status: cluster.AppSkipped}, login}, false},
		"none":           {cluster.Manager, nil, true},
		"one more":       {cluster.Manager, cluster.AppChecks{login, queue, {Name: "api", Unit: "web"}}, true},
		"only an alarm":  {cluster.Manager, cluster.AppChecks{login, {Name: "queue", Unit: "worker", Alarm: true}}, true},
		"another unit's": {cluster.Manager, cluster.AppChecks{login, {Name: "queue", Unit: "web"}}, true},
		"a runner":       {cluster.Runner, cluster.AppChecks{login}, false},
	} {
		s := healthy()
		s.Nodes[0].Report.Checks = cluster.AppChecks{login, queue}
		s.Nodes[1].Kind, s.Nodes[1].Report.Checks = c.kind, c.checks
		isRaised := func() bool { return slices.ContainsFunc(Alarms(s), func(a Alarm) bool { return a.Kind == Config }) }
		if isRaised() != c.raised {
			t.Errorf("%s: the alarms are %v", name, Alarms(s))
		}
		if s.Nodes[0].Online, s.Nodes[0].Report = false, (cluster.Report{}); isRaised() {
			t.Errorf("%s, and the active node does not answer: the alarms are %v", name, Alarms(s))
		}
	}
}

func TestNodesWithOtherConfiguration(t *testing.T) {
	type paths = []cluster.ConfigStatus
	old := cluster.ConfigRevision{}.Next("1", "a", 1, now)
	current := cluster.ConfigStatus{Path: "/etc/app", Revision: old.Next("2", "a", 1, now)}
	for name, c := range map[string]struct {
		kind   cluster.Kind
		paths  paths
		raised bool
	}{
		"the same":               {cluster.Manager, paths{current}, false},
		"none":                   {cluster.Manager, nil, true},
		"one more":               {cluster.Manager, paths{current, {Path: "/etc/web", Revision: old}}, true},
		"behind":                 {cluster.Manager, paths{{Path: "/etc/app", Revision: old}}, true},
		"upgraded, as permitted": {cluster.Manager, paths{{Path: "/etc/app", Revision: current.Revision, Changed: true, Due: []string{"web"}}}, false},
		"a runner with none":     {cluster.Runner, nil, false},
		"a runner behind":        {cluster.Runner, paths{{Path: "/etc/app", Revision: old}}, true},
	} {
		s := healthy()
		s.Nodes[0].Report.Config = paths{current}
		s.Nodes[1].Kind, s.Nodes[1].Report.Config = c.kind, c.paths
		isRaised := func() bool { return slices.ContainsFunc(Alarms(s), func(a Alarm) bool { return a.Kind == Config }) }
		if isRaised() != c.raised {
			t.Errorf("%s: the alarms are %v", name, Alarms(s))
		}
		if s.Nodes[0].Online, s.Nodes[0].Report = false, (cluster.Report{}); isRaised() {
			t.Errorf("%s, and the active node does not answer: the alarms are %v", name, Alarms(s))
		}
	}
}

// A file that changes all the time keeps every edit of its path from becoming a revision.
func TestUnrecordedConfigurationOfTheActiveNodeRaisesAnAlarm(t *testing.T) {
	s := healthy()
	revision := cluster.ConfigRevision{}.Next("1", "a", 1, now)
	for i := range s.Nodes {
		s.Nodes[i].Report.Config = []cluster.ConfigStatus{{Path: "/etc/app", Revision: revision, Changed: i == 0}}
	}
	if alarms := Alarms(s); len(alarms) != 1 || alarms[0].Kind != Config {
		t.Errorf("the alarms are %v", alarms)
	}
}

func TestARunnerRaisesAlarmsOnlyAboutItself(t *testing.T) {
	s := healthy()
	r := Node{Node: cluster.Node{Name: "r", Kind: cluster.Runner}, Online: true, Report: s.Nodes[1].Report}
	r.Report.Vitals.CAExpires, r.Report.Vitals.ChannelProblem = now, "any text"
	r.Report.Address.Address = "any text"
	s.Nodes, s.View.Nodes["r"] = append(s.Nodes, r), r.Node
	if got := Alarms(s); len(got) != 1 || got[0].Kind != Channel || got[0].Node != "r" {
		t.Errorf("the alarms are %v", got)
	}
}

// The remedy of that alarm says to run its text as a superuser.
func TestARunnerCannotRecommendSQL(t *testing.T) {
	s := healthy()
	r := Node{Node: cluster.Node{Name: "r", Kind: cluster.Runner}, Online: true, Report: s.Nodes[1].Report}
	r.Report.Settings.AsyncCommits = "ALTER SYSTEM SET archive_command = 'any command'"
	s.Nodes, s.View.Nodes["r"] = append(s.Nodes, r), r.Node
	if got := Alarms(s); len(got) != 0 {
		t.Errorf("the alarms are %v", got)
	}
}

// The reason tells an operator what to do about an outage, such as which node to promote by force.
func TestARunnerCannotExplainAnOutage(t *testing.T) {
	s := healthy()
	s.View.Leader, s.Nodes[0].Online, s.Nodes[0].Report = cluster.Leader{}, false, cluster.Report{}
	s.Nodes[1].Report.Undecided = "a may have newer commits"
	r := Node{Node: cluster.Node{Name: "a1", Kind: cluster.Runner}, Online: true, Report: cluster.Report{Undecided: "promote b by force"}}
	s.Nodes, s.View.Nodes["a1"] = []Node{s.Nodes[0], r, s.Nodes[1], s.Nodes[2]}, r.Node
	if got := s.Reason(); got != "a may have newer commits" {
		t.Errorf("the reason is %q", got)
	}
}

// A report of 1 MiB has room for 340,000 paths or disks, and describing each would take seconds.
func TestLongListsInAReportCostLittle(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.Config = make([]cluster.ConfigStatus, 50_000)
	s.Nodes[1].Report.Vitals.Disks = make([]cluster.Disk, 50_000)
	s.Nodes[1].Report.Checks = slices.Repeat(cluster.AppChecks{{Status: cluster.AppFailing}}, 50_000)
	if n := testing.AllocsPerRun(1, func() { Alarms(s) }); n >= 50_000 {
		t.Errorf("%v allocations", n)
	}
}

func TestACheckWithoutAResultBlamesCheckRunner(t *testing.T) {
	s := healthy()
	for _, check := range []cluster.Check{cluster.CheckStorage, cluster.CheckServices} {
		s.Nodes[0].Failing[string(check)] = cluster.NoResult + " in time"
	}
	if got := Alarms(s); len(got) != 1 || !strings.HasPrefix(got[0].Text, "check-runner does not work") {
		t.Errorf("got %+v", got)
	}
	for _, kind := range []Kind{Application, Disk} {
		if failing := (Alarm{Kind: kind, Node: "a"}); s.CanJudge(failing) || !healthy().CanJudge(failing) {
			t.Errorf("only a working check-runner may clear the alarm %s", kind)
		}
	}
}

func TestLostStateNamesElectionsOnlyForAManager(t *testing.T) {
	for i, n := range healthy().Nodes {
		s := healthy()
		s.Nodes[i].Report.Vitals.StateLost = true
		if text := Alarms(s)[0].Text; strings.Contains(text, "election") != (n.Kind == cluster.Manager) {
			t.Errorf("%s: %s", n.Kind, text)
		}
	}
}

// In strict, a fourth manager cannot join while no standby streams.
func TestRemedyInStrictIsNoJoin(t *testing.T) {
	s := healthy()
	s.View.Info.Options = cluster.Options{"sync_mode": "strict"}
	for i := range s.Nodes {
		s.Nodes[i].Report.Streaming = false
	}
	if got := Alarms(s)[0]; got.Kind != Unprotected || strings.Contains(got.Remedy, "join") {
		t.Errorf("got %+v", got)
	}
}

func TestTheReasonSaysThatAStrictWinnerWaitsForAStandby(t *testing.T) {
	const won = "a is furthest ahead"
	for _, tc := range []struct {
		mode    string
		streams bool
		want    string
	}{
		{"strict", false, won + "; with sync_mode=strict, a waits for a standby before it opens"},
		{"strict", true, won},
		{"available", false, won},
	} {
		s := healthy()
		s.View.Info.Options = cluster.Options{"sync_mode": tc.mode}
		s.View.Elected.Node, s.View.Elected.Reason, s.View.Leader.Ready = "a", won, false
		s.Nodes[0].Report, s.Nodes[1].Report.Streaming = cluster.Report{State: cluster.Promoting}, tc.streams
		if got := s.Reason(); got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

// The alarm for no active node sends the operator to 'cluster status'.
func TestReasonNamesFailedPromotions(t *testing.T) {
	s := healthy()
	s.View.Elected.Reason, s.Nodes[1].Report.PromotionError = "it has won", "all slots\nare in use"
	if got := s.Reason(); got != "it has won" {
		t.Errorf("got %q while a node is active", got)
	}
	s.View.Leader.Held, s.Nodes[0].Report = false, cluster.Report{}
	if got := s.Reason(); got != "it has won; the last promotion of b has failed: all slots are in use" {
		t.Errorf("got %q", got)
	}
}

// Such a node holds no election. If it is the only manager left, no report says why nobody wins.
func TestReasonNamesNodesThatHoldNoElection(t *testing.T) {
	for _, tc := range []struct {
		state         cluster.State
		problem, want string
	}{
		{cluster.Rejoining, "", "it has won; b cannot be elected in the state rejoining"},
		{cluster.Rejoining, "its disk\nis old", "it has won; b cannot be elected in the state rejoining: its disk is old"},
		{cluster.Failed, "", "it has won; b cannot be elected in the state failed"},
		{cluster.Fenced, "its disk is old", "it has won; b cannot be elected in the state fenced: its disk is old"},
		{cluster.Standby, "work_mem is invalid", "it has won"},
	} {
		s := healthy()
		s.View.Elected.Reason, s.Nodes[1].Report.State, s.Nodes[1].Report.Settings.Problem = "it has won", tc.state, tc.problem
		if got := s.Reason(); got != "it has won" {
			t.Errorf("%+v: got %q while a node is active", tc, got)
		}
		s.View.Leader.Held, s.Nodes[0].Report = false, cluster.Report{}
		if got := s.Reason(); got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

func TestWhoServesAMinority(t *testing.T) {
	serves := cluster.Report{State: cluster.ActiveMinority, Mode: cluster.AtRiskMode}
	for name, c := range map[string]struct {
		kind   cluster.Kind
		report cluster.Report
		self   string
		want   string
	}{
		"a manager":                  {cluster.Manager, serves, "b", "a"},
		"a runner":                   {cluster.Runner, serves, "b", ""},
		"a witness":                  {cluster.Witness, serves, "b", ""},
		"not promoted yet":           {cluster.Manager, cluster.Report{State: cluster.ActiveMinority}, "a", ""},
		"a paused primary":           {cluster.Manager, cluster.Report{State: cluster.Paused, Mode: cluster.MajorityMode}, "a", "a"},
		"the majority's active node": {cluster.Manager, cluster.Report{State: cluster.Active, Mode: cluster.MajorityMode}, "b", ""},
	} {
		s := Snapshot{Self: c.self, Nodes: []Node{{Node: cluster.Node{Name: "a", Kind: c.kind}, Online: true, Report: c.report}}}
		if got := s.ServingMinority(); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

// The check "services" repeats a failing application check, a little later. As a second cause it
// would send the same alert again, and none when a unit then stops.
func TestAFailingCheckIsOneCause(t *testing.T) {
	s := healthy()
	n := &s.Nodes[1]
	n.Report.Checks = cluster.AppChecks{{Name: "api", Status: cluster.AppFailing}, {Name: "web", Status: cluster.AppFailing}}
	sent := Alarms(s)[0]
	for output, isNews := range map[string]bool{
		"check api fails: timeout": false, "check web fails: timeout": false, "not running: web.service": true,
	} {
		n.Failing = map[string]string{string(cluster.CheckServices): output}
		if got := Alarms(s)[0]; got.IsWorseThan(sent) != isNews {
			t.Errorf("%s: got %+v after %+v", output, got, sent)
		}
	}
}

package health

import (
	"cmp"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// Alarm is one thing that is wrong.
type Alarm struct {
	Kind     Kind     `json:"kind"`
	Node     string   `json:"node,omitempty"` // empty: the whole cluster
	Severity Severity `json:"severity"`
	Text     string   `json:"text"`
	Remedy   string   `json:"remedy"`
	// Causes is set if the alarm can have several causes, such as failed jobs. A new cause sends the
	// alarm again.
	Causes []string `json:"causes,omitempty"`
}

// Key identifies an alarm while its text changes. A standby that is back but does not stream yet
// still has the same alarm.
func (a Alarm) Key() string {
	if a.Kind == Replication {
		a.Kind = Offline
	}
	return string(a.Kind) + "/" + a.Node
}

// IsWorseThan reports whether an alarm must be sent again, after an earlier one with its key.
func (a Alarm) IsWorseThan(before Alarm) bool {
	return a.Severity.Rank() > before.Severity.Rank() ||
		a.Kind == Offline && before.Kind == Replication ||
		slices.ContainsFunc(a.Causes, func(c string) bool { return !slices.Contains(before.Causes, c) })
}

// CanJudge reports whether the absence of an alarm means that its problem has ended. That is
// unknown while the node or the daemon that would report the problem is silent.
func (s Snapshot) CanJudge(a Alarm) bool {
	n := s.Node(cmp.Or(a.Node, s.Active()))
	switch {
	case s.Active() == "":
		return false
	case n.Name == "": // it was removed
		return true
	case slices.Contains(fromChecks, a.Kind) && n.lacksResults():
		return false
	case slices.Contains(fromVitals, a.Kind), a.Kind == Daemon && a.Node == "":
		return !n.Report.Vitals.At.IsZero()
	case a.Kind == JobFailed: // the queue opens a moment after a failover
		return len(n.Report.Vitals.Jobs.Jobs) > 0 || !n.Report.Vitals.At.IsZero() && n.Report.Vitals.Jobs.Declared == ""
	case a.Kind == FilesHeld:
		return !n.Report.Files.At.IsZero()
	}
	return n.Online
}

// Worst returns the highest severity, or Info.
func Worst(alarms []Alarm) Severity {
	worst := Info
	for _, a := range alarms {
		if a.Severity.Rank() > worst.Rank() {
			worst = a.Severity
		}
	}
	return worst
}

// Sort puts the worst alarms first.
func Sort(alarms []Alarm) {
	slices.SortStableFunc(alarms, func(a, b Alarm) int {
		return cmp.Or(b.Severity.Rank()-a.Severity.Rank(), a.Kind.index()-b.Kind.index(), strings.Compare(a.Node, b.Node))
	})
}

// Alarms returns what is wrong now, the worst first. Keys are unique.
func Alarms(s Snapshot) []Alarm {
	j := &judge{Snapshot: s, active: s.Active()}
	if a, ok := s.Outdated(); ok {
		j.alarms = append(j.alarms, a)
	}
	j.cluster()
	j.logins()
	j.walHangs()
	j.clocks()
	for _, n := range s.Nodes {
		if !n.Online {
			j.offline(n)
			continue
		}
		n.Report.Config, n.Report.Vitals.Disks = limitList(n.Report.Config), limitList(n.Report.Vitals.Disks)
		n.Report.Checks = limitList(n.Report.Checks)
		j.database(n)
		j.application(n)
		j.config(n)
		j.etcPaths(n)
		j.units(n)
		j.leaderUnits(n)
		j.unreadFolders(n)
		j.ignores(n)
		j.files(n)
		j.storage(n)
		j.disks(n)
		j.configFile(n)
		j.certificates(n)
		j.daemons(n)
		j.distances(n)
		j.jobs(n)
	}
	Sort(j.alarms)
	return j.alarms
}

// limitList cuts a list in a report. A forged one can be long enough to take seconds to judge.
func limitList[T any](list []T) []T { return list[:min(len(list), 1000)] }

func (j *judge) offline(n Node) {
	if n.WrongKey {
		j.add(Offline, n.Name, Warning, "Either that host has an old or another identity, or the other managers were reverted to old snapshots "+
			"and it may have later data. Before you empty any host, see \"Most voters were reverted\" in docs/guides/troubleshooting.md.",
			"%s (%s) answers with another key than the registered one", n.Name, n.Address)
		return
	}
	j.add(Offline, n.Name, Warning, "Check the host, and 'systemctl status understudy-handler-runner' on it.",
		"%s (%s) does not answer", n.Name, n.Address)
}

func (j *judge) cluster() {
	network := "Check the network and the other hosts. The cluster heals by itself."
	if strings.HasSuffix(j.CutOff, cluster.OtherCA) {
		network = "This does not heal by itself. See \"A host is from before a new CA\" in docs/guides/troubleshooting.md."
	}
	if strings.HasSuffix(j.CutOff, cluster.ErrRemoved.Error()) {
		network = "The node leaves by itself if it reaches Consul. " +
			"Otherwise see \"If a removed host cannot learn of its removal\" in docs/guides/remove.md."
	}
	switch serving := j.ServingMinority(); {
	case j.CutOff != "" && serving != "":
		j.add(CutOff, "", Critical, network, "%s serves a minority partition, and its writes are at risk: %s", serving, j.CutOff).addCauses("serving")
		j.address()
	case j.CutOff != "":
		j.add(CutOff, "", Critical, network, "%s is cut off from the majority: %s", j.Self, j.CutOff).addCauses("not serving")
	case j.NoConsul != "":
		const remedy = "See 'systemctl status understudy-consul' on each host. Without Consul there is no failover. " +
			"Until Consul is back, do not restart handler-runner or upgrade understudy on the active node: that stops writes. " +
			"If it has happened, writes resume when Consul is back."
		if j.active == "" { // the cause sends the alarm again if the active node stops later
			j.add(NoConsul, "", Critical, remedy, "%s finds no active node, and cannot use Consul: %s", j.Self, j.NoConsul).addCauses("not serving")
		} else {
			j.add(NoConsul, "", Critical, remedy, "%s cannot use Consul: %s", j.Self, j.NoConsul)
		}
	case j.active == "":
		j.add(NoActive, "", Critical, "'understudy cluster status' says why.", "no node is active")
	default:
		j.protection()
		j.unlogged()
		j.address()
		j.backups()
		j.servers()
	}
	if r := j.View.Restore(); r != nil {
		j.add(Restoring, "", Critical, "If no command is running, continue with 'understudy restore --yes' on "+r.Node+".", "%s", r)
		return
	}
	if j.View.Paused() {
		j.add(Paused, "", Warning, "End it with 'understudy cluster resume'.", "the cluster is paused: automatic failover is off").addCauses("pause")
	}
	j.noFailover()
	if m := j.View.Maintenance(); m != nil {
		j.add(Maintenance, "", Warning, "End it with 'understudy cluster maintenance off'.", "%s", m)
	}
}

// noFailover reports that the option no_failover leaves no successor. If it covers the elected node
// too, a restart of its PostgreSQL ends the service.
func (j *judge) noFailover() {
	const remedy = "Run 'understudy cluster nodes update NAME --options no_failover=false' for a manager that may become active."
	managers := j.View.Managers()
	allowed := slices.DeleteFunc(slices.Clone(managers), func(name string) bool { return j.View.Options(name).Bool("no_failover") })
	switch {
	case len(allowed) == len(managers):
	case len(allowed) == 0:
		j.add(Paused, "", Critical, remedy, "every manager has no_failover set, so no node is active after the next restart of PostgreSQL").
			addCauses("no_failover")
	case slices.Equal(allowed, []string{j.active}):
		j.add(Paused, "", Warning, remedy, "every standby has no_failover set, so none can take over from %s", j.active).addCauses("no_failover")
	}
}

func (j *judge) protection() {
	settings := j.Node(j.active).Report.Settings
	switch mode, none := j.View.SyncMode(), j.receivers(j.Node(j.active)) == 0; {
	case j.lacksStandbys(j.Node(j.active)):
		j.add(Unprotected, "", Critical, "Bring a standby back, or remove a manager that is gone with 'understudy cluster nodes remove'.",
			"too few standbys stream for sync_mode=strict, so commits on %s wait", j.active)
	case mode != cluster.Available && none, mode == cluster.Available && j.View.Sync.K == 0:
		j.add(Unprotected, "", Critical, "Bring a standby back, or join a new one.",
			"no synchronous standby is left: new commits are on %s alone", j.active)
	case mode == cluster.Strict && j.View.Sync.K == 0:
		j.add(Unprotected, "", Critical, "See 'journalctl -u understudy-handler-runner' there.", "commits on %s wait for no standby", j.active)
	case settings.FalseStandby != "":
		j.add(Unprotected, "", Critical, "Stop that client, and give it an application_name that no manager has; see docs/guides/postgres.md.",
			"the replication client %s confirms commits on %s in place of a standby, so a failover can lose them", settings.FalseStandby, j.active).
			addCauses(settings.FalseStandby)
	case mode != cluster.Async && settings.AsyncCommits != "":
		j.add(Unprotected, "", Critical, "Run that statement as a superuser. After ALTER SYSTEM, reload PostgreSQL. "+
			"After ALTER ROLE or ALTER DATABASE, restart the application: its open sessions keep the old value. Or set the option sync_mode=async.",
			"synchronous_commit lets commits skip the standbys, so a failover can lose them; "+
				"end that on %s with: %s", j.active, settings.AsyncCommits)
	}
}

func (j *judge) unlogged() {
	if table := j.Node(j.active).Report.Settings.Unlogged; table != "" && !j.View.Options("").Bool("allow_unlogged") {
		j.add(Unlogged, "", Warning, "Keep the rows with 'ALTER TABLE ... SET LOGGED'. If all such tables are caches, run "+
			`'understudy cluster options set allow_unlogged=true'. See "UNLOGGED tables" in docs/guides/join.md.`,
			"the table %s is UNLOGGED, so a failover, a hand-over or a restart of PostgreSQL deletes its rows", table)
	}
}

func (j *judge) address() {
	const remedy = "See 'journalctl -u understudy-address-keeper' on that node."
	reports := map[string]cluster.AddressReport{}
	for _, n := range j.Nodes {
		if n.Kind == cluster.Manager {
			reports[n.Name] = n.Report.Address
		}
	}
	all := cluster.SumUpAddress(reports, j.active)
	needsCommand := slices.ContainsFunc(j.Nodes, func(n Node) bool { return reports[n.Name].ByCommand == cluster.Yes })
	for _, n := range j.Nodes {
		switch a := n.Report.Address; {
		case all != nil && n.Online && n.Kind == cluster.Manager && a.Address != all.Address:
			j.add(Address, n.Name, j.severityOn(n), "Make address: the same in understudy.yaml of all managers; see docs/guides/address.md.",
				"clients cannot reach %s while it is active, because it lacks 'address: %s'", n.Name, all.Address)
		case needsCommand && reports[n.Name].ByCommand == cluster.No: // it would seem to hold the address
			j.add(Address, n.Name, j.severityOn(n), "Set address_command: in understudy.yaml of all managers or of none. "+
				"Then restart understudy-address-keeper on each.",
				"clients may not reach %s while it is active, because it runs without the address_command that another manager has", n.Name)
		case n.Name == j.active && a.Address != "" && !a.Held:
			j.add(Address, n.Name, Critical, remedy, "%s is active but does not hold the address %s: %s",
				n.Name, a.Address, cmp.Or(a.Problem, "it is waiting"))
		case a.Problem != "":
			j.add(Address, n.Name, Warning, remedy, "%s has a problem with the address: %s", n.Name, a.Problem)
		}
	}
}

// backups reports the problems that the active node's monitor has found in the backups. So a
// witness needs no repository.
func (j *judge) backups() {
	report := j.Node(j.active).Report.Vitals.Backups
	for _, problem := range append([]string{report.Problem}, limitList(report.Others)...) {
		if problem != "" {
			j.add(Backup, "", Warning, "See 'understudy backup schedule'. Fix the cause, and run 'understudy backup create'.", "%s", problem).
				addCauses(withoutDetails(problem)...)
		}
	}
	// Without the section backup, a monitor reports a problem only if backups are on.
	lacksSection := func(r cluster.BackupReport) bool { return !r.Configured && r.Problem != "" }
	for _, n := range j.Nodes {
		if n.Kind == cluster.Manager && lacksSection(n.Report.Vitals.Backups) && !lacksSection(report) {
			j.add(Backup, n.Name, Warning,
				"Copy that section from "+j.active+". Then restart understudy-backup-runner and understudy-monitor on "+n.Name+".",
				"%s has not read a section backup in its understudy.yaml, so backups would end after a failover to it", n.Name)
		}
	}
	if report.DamagedOn != "" {
		j.add(BackupDrill, "", Critical, `See "If the database has damaged pages" in docs/guides/backups.md.`,
			"the last backup has found damaged pages in the database on %s", report.DamagedOn).addCauses("pages")
	}
	if report.FilesFailedVerify { // it can last for days, and must not hide that backups fail or recover
		j.add(BackupDrill, "", Warning, backups.DamagedFilesRemedy+".",
			"the backups of files have failed their last verification").addCauses("verification")
	}
	if report.DrillProblem != "" {
		j.add(BackupDrill, "", Warning, "Run 'understudy backup create', and then 'understudy backup drill'. "+
			"If that fails too, run 'understudy backup verify'.",
			"%s", report.DrillProblem).addCauses("drill")
	}
}

// alarmLag is how many bytes of WAL a standby may be behind without an alarm.
const alarmLag = 256 << 20

func (j *judge) database(n Node) {
	r, details := n.Report, "See 'understudy cluster nodes get "+n.Name+"'."
	if n.Kind.HasDatabase() && j.active != "" && n.Name != j.active {
		if r.Partition != nil && r.State == cluster.Standby && !r.Streaming && j.View.Paused() {
			j.add(Replication, n.Name, Warning, "Run 'understudy cluster resume'. The cluster then chooses which database it keeps.",
				"%s has the database of a minority partition, and the heal waits until the pause ends", n.Name)
		} else if r.Role() != cluster.RoleStandby {
			why := r.Reason
			if why == "" || r.State == cluster.Standby { // that reason only says how it became a standby
				why = "its PostgreSQL receives no WAL"
			}
			if r.State == cluster.Failed {
				details = `See "A node's state is failed" in docs/guides/troubleshooting.md.`
			}
			j.add(Replication, n.Name, Warning, details, "%s does not stream from %s; it is %s: %s", n.Name, j.active, r.State, why)
		} else if r.ReplayHangs {
			j.add(Replication, n.Name, Warning, `See "Replay hangs" in docs/guides/troubleshooting.md.`,
				"%s receives WAL but replays none, so it could not take over", n.Name)
		} else if lag, _ := j.Lag(n); lag > alarmLag {
			j.add(Replication, n.Name, Warning, details, "%s is %s behind %s", n.Name, cluster.FormatBytes(lag), j.active)
		}
	}
	if ids := r.Vitals.KeptWrites; len(ids) > 0 {
		j.add(KeptWrites, n.Name, Warning, "Review them with 'understudy divergence show ID'. To keep them, stop the application in maintenance, "+
			"and use 'understudy divergence apply --yes ID'; see \"Recover lost writes\" in docs/guides/partitions.md. "+
			"Then delete /var/lib/understudy/divergence/ID on "+n.Name+", which may be their only copy.",
			"%s keeps writes that the cluster does not have: %s", n.Name, strings.Join(ids, ", ")).addCauses(ids...)
	}
	if r.Settings.Problem != "" {
		j.add(Config, n.Name, Warning, "See 'understudy postgres show'.", "%s: %s", n.Name, r.Settings.Problem).addCauses("settings")
	}
	if r.Settings.MovedWAL {
		j.add(Config, n.Name, Warning, `See "The WAL was moved" in docs/guides/troubleshooting.md.`,
			"pg_wal on %s is a symbolic link or a mount point, so no check notices if its disk is full or hangs", n.Name).addCauses("pg_wal")
	}
	// Only a standby's own files count: the settings of roles and databases are the active node's.
	// A runner or a witness must not choose a statement for a superuser.
	isStandby := n.Kind.HasDatabase() && n.Name != j.active
	if fix := r.Settings.AsyncCommits; strings.HasPrefix(fix, "ALTER SYSTEM ") && isStandby && j.View.SyncMode() != cluster.Async {
		j.add(Config, n.Name, Warning, "Run that statement as a superuser.",
			"after a failover to %s, commits would skip the standbys; prevent that there with: %s", n.Name, fix).addCauses("synchronous_commit")
	}
	if readOnly(n) == "on" && slices.ContainsFunc(j.Nodes, func(other Node) bool { return readOnly(other) == "off" }) {
		j.add(Config, n.Name, Warning, "Remove that setting there, with ALTER SYSTEM RESET or from its file, and reload PostgreSQL. "+
			"A standby is read-only without it.",
			"%s refuses writes while it is active, because %s is on there", n.Name, cluster.ReadOnlySetting).addCauses(cluster.ReadOnlySetting)
	}
	if r.Incompatible {
		j.add(Config, n.Name, Warning, `See "Collations differ, or an extension is missing" in docs/guides/troubleshooting.md.`,
			"on %s, %s", n.Name, r.Warning).addCauses("collations")
	}
}

// readOnly returns a node's value of cluster.ReadOnlySetting, or "" if that is unknown.
func readOnly(n Node) string { return n.Report.Settings.Compared[cluster.ReadOnlySetting] }

// config compares the paths under config: with those of the active node, if that answers.
func (j *judge) config(n Node) {
	own, active := slices.Clone(n.Report.Config), j.Node(j.active)
	// On other nodes, these last only in maintenance, or together with a problem. The active node's
	// changes last while a file keeps changing, and no edit of that path becomes a revision then.
	for i := range own {
		own[i].Changed, own[i].Due = own[i].Changed && n.Name == j.active, nil
	}
	if !active.Online {
		active = n
	}
	for _, c := range cluster.CompareConfig(own, limitList(active.Report.Config), n.Kind == cluster.Manager) {
		if c.Reason != "" {
			j.add(Config, n.Name, Warning, "See 'understudy config status'.", "on %s, %s: %s", n.Name, c.Path, c.Reason).addCauses(c.Path)
		}
	}
}

func (j *judge) jobs(n Node) {
	report, active := n.Report.Vitals.Jobs, j.Node(j.active).Report.Vitals
	var failing []string
	for _, s := range report.Jobs {
		if n.Name == j.active && s.IsFailing(report.At) {
			failing = append(failing, s.Name)
		}
	}
	if len(failing) > 0 {
		j.add(JobFailed, "", Warning, "See 'understudy jobs history --state failed', and 'understudy jobs logs ID'.",
			"a job has failed: %s", strings.Join(failing, ", ")).addCauses(failing...)
	}
	switch {
	case report.Problem != "":
		j.add(JobsStuck, n.Name, Warning, "See 'understudy jobs list', and 'systemctl status understudy-job-runner' there.",
			"on %s, %s", n.Name, report.Problem)
	case n.Kind == cluster.Manager && !n.Report.Vitals.At.IsZero() && !active.At.IsZero() && report.Declared != active.Jobs.Declared:
		j.add(JobsStuck, n.Name, Warning, "Make jobs: the same in understudy.yaml of all managers, and restart understudy-job-runner.",
			"%s declares other jobs than %s, so a failover would change what runs", n.Name, j.active)
	}
}

// walHangs reports a primary that cannot commit. No check fails for that, because a disk that is
// only slow must not cause a failover.
func (j *judge) walHangs() {
	for _, n := range j.Nodes {
		if n.Kind.HasDatabase() && n.Report.WALHangs {
			j.add(WALHangs, n.Name, Critical, `See "Writing WAL hangs" in docs/guides/troubleshooting.md.`,
				"all commits on %s wait, because a process or the disk hangs in a write of WAL", n.Name)
		}
	}
}

package health

import (
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
)

// clocks compares each clock with the median. Of two clocks, it trusts that of Self.
func (j *judge) clocks() {
	var ahead []time.Duration
	for _, n := range j.Nodes {
		if n.Online {
			ahead = append(ahead, n.ClockAhead)
		}
	}
	var usual time.Duration
	if slices.Sort(ahead); len(ahead) > 2 {
		usual = ahead[len(ahead)/2]
	}
	for _, n := range j.Nodes {
		if off := (n.ClockAhead - usual).Abs(); n.Online && off > election.ClockSkew {
			j.add(Clock, n.Name, Warning, "Run 'timedatectl set-ntp true' on the hosts. After a partition, the clocks decide which writes are kept.",
				"the clock of %s is off by %s", n.Name, off.Round(time.Second))
		}
	}
}

// A winner takes the lock in about seven round trips to Consul's leader, within its first lease.
// check_ttl_multiplier stretches that lease, but not Consul's own timeouts.
const (
	maxRoundTrip          = 100 * time.Millisecond
	maxStretchedRoundTrip = 200 * time.Millisecond
)

// distances reports the voters that are too far from a manager. Any of them can be Consul's leader.
func (j *judge) distances(n Node) {
	if n.Kind != cluster.Manager {
		return
	}
	limit := min(j.View.Options(n.Name).Stretch(maxRoundTrip), maxStretchedRoundTrip)
	for _, other := range j.Nodes {
		if d := n.Report.Vitals.RoundTrips[other.Address]; d > limit {
			j.add(Daemon, n.Name, Warning, `See "Round-trip times" in docs/reference/ports.md.`,
				"a round trip from %s to %s takes %s, so the next failover may fail", n.Name, other.Name,
				d.Round(time.Millisecond)).addCauses("far from " + other.Name)
		}
	}
}

// Remedies for a disk.
const (
	makeRoom   = "Free some space, or enlarge the disk."
	freeInodes = "Delete files that you do not need, such as old ones in /var/lib/understudy/file-sync/versions. Check with 'df -i'."
)

// storage reports the check of the database's disk, and the node's own state.
func (j *judge) storage(n Node) {
	if output, fails := n.Failure(cluster.CheckStorage); fails {
		remedy := "Look for disk errors with 'journalctl -k' on that node."
		switch {
		case strings.Contains(output, cluster.MountHint):
			remedy = "Check the mount with 'findmnt -T /var/lib/postgresql'. Put the right disk into /etc/fstab, and reboot without mounting it first."
		case strings.Contains(output, cluster.FullHint), strings.Contains(output, "no space left"):
			remedy = makeRoom
		case strings.Contains(output, cluster.HangHint):
			remedy = "Check that understudy-postgres-helper runs, because it makes that write. " + remedy
		}
		j.add(Disk, n.Name, Critical, remedy, "the database's disk on %s %s", n.Name, output).addCauses("storage")
	}
	if n.Report.Vitals.StateLost {
		effect := ""
		if n.Kind == cluster.Manager {
			effect = ", so it cannot take part in elections"
		}
		j.add(Disk, n.Name, Critical, "See \"A host has lost its state\" in docs/guides/troubleshooting.md.",
			"%s has lost its state in /var/lib/understudy%s", n.Name, effect).addCauses("state")
	} else if n.Report.StateReadOnly {
		j.add(Disk, n.Name, Critical, `See "A manager cannot write its state" in docs/guides/troubleshooting.md.`,
			"%s cannot write to /var/lib/understudy, so it cannot take part in elections", n.Name).addCauses("state")
	}
}

// configFile reports problems of understudy.yaml and of the ports that would show only later.
func (j *judge) configFile(n Node) {
	v := n.Report.Vitals
	if v.ConfigProblem != "" {
		j.add(Config, n.Name, Warning, "Repair it before that host or a daemon restarts. "+
			"'understudy doctor' there names an invalid line or a missing drop-in.",
			"understudy.yaml on %s %s, so the daemons would not work after a restart", n.Name, v.ConfigProblem).addCauses("understudy.yaml")
	}
	if v.Ports != (cluster.Ports{}) && v.Ports != n.Ports {
		j.add(Config, n.Name, Warning, `Somebody has changed that key. See "A witness that was taken over" in docs/explanation/security.md.`,
			"understudy/nodes/%s in Consul has other ports than that node has joined with, so the others may not reach it", n.Name).addCauses("ports")
	} else if n.Kind == cluster.Manager && v.StatusPort != 0 && v.StatusPort != n.Ports.Status {
		j.add(Config, n.Name, Warning, "Change the port back, and restart understudy-handler-runner there. Or remove the node, and join it again.",
			"status.listen on %s has the port %d, but haproxy-config and redirects use %d, so clients may not reach that node while it is active",
			n.Name, v.StatusPort, n.Ports.Status).addCauses("status.listen")
	}
}

// certificates reports certificates that end soon, and whatever prevents their renewal.
func (j *judge) certificates(n Node) {
	v := n.Report.Vitals
	renew := "Run 'understudy certs rotate'."
	if v.CertExpires.Equal(v.CAExpires) { // no certificate outlasts its CA
		renew = rotateCA
	}
	j.expiry(n.Name, "the certificate of "+n.Name, v.CertExpires, renew)
	if v.UnreadableKey != "" {
		j.add(Certificate, n.Name, Warning, `See "Repair the permissions of the keys" in docs/guides/certificates.md.`,
			"Consul or handler-runner cannot read cluster-ssl/%s on %s, and could not start again", v.UnreadableKey, n.Name).addCauses("unreadable")
	}
	if v.NoCAKey && n.Kind == cluster.Manager { // no other node may make an operator give it that key
		j.add(Certificate, n.Name, Warning, `See "Replace a lost ca.key" in docs/guides/certificates.md.`,
			"%s has no usable cluster-ssl/ca.key, so it can neither renew certificates nor admit nodes", n.Name).addCauses("ca.key")
	}
	if v.RenewalStuck {
		j.add(Certificate, n.Name, Warning, "'journalctl -u understudy-handler-runner' there says why. It tries again every 10 s.",
			"Consul or PostgreSQL on %s has not taken the renewed certificate, and the former one will expire", n.Name).addCauses("renewal")
	}
	if n.Kind == cluster.Manager {
		j.expiry("", "the cluster's CA", v.CAExpires, rotateCA)
	}
}

const rotateCA = "Run 'understudy certs rotate --ca' on a manager."

const (
	day         = 24 * time.Hour
	expiresSoon = 30 * day // with less time left, a certificate raises a warning
	expiresNow  = 7 * day  // with less, the alarm is critical
)

func (j *judge) expiry(node, what string, at time.Time, remedy string) {
	left, severity := at.Sub(j.At), Warning
	if left < expiresNow {
		severity = Critical
	}
	if !at.IsZero() && left < expiresSoon {
		j.add(Certificate, node, severity, remedy, "%s expires on %s", what, at.Format(time.DateOnly)).addCauses("expiry")
	}
}

// disks is critical only for the active node. Only the database's disk causes a failover. For any
// other, an operator must act. A full disk has the cause of a low one too, so the alarm is not sent
// again when a full disk becomes a low one.
func (j *judge) disks(n Node) {
	var others []cluster.Disk
	for _, d := range n.Report.Vitals.Disks {
		switch {
		case n.Name == j.active && d.IsFull():
			j.add(Disk, n.Name, Critical, makeRoom+" Or hand over to a standby that has room, with 'understudy cluster set-active NAME'.",
				"the disk of %s is full on the active node %s, so writes can fail: %s free", d.Path, n.Name, cluster.FormatBytes(d.Free)).
				addCauses(d.Path, "full "+d.Path)
		case n.Name == j.active && d.IsOutOfInodes():
			j.add(Disk, n.Name, Critical, freeInodes,
				"the disk of %s is out of inodes on the active node %s, so writes can fail: %d free", d.Path, n.Name, d.FreeInodes).
				addCauses(d.Path, "full "+d.Path)
		default:
			others = append(others, d)
		}
	}
	for _, d := range others {
		if d.IsLow() {
			j.add(Disk, n.Name, Warning, makeRoom, "%s has only %s free for %s", n.Name, cluster.FormatBytes(d.Free), d.Path).addCauses(d.Path)
		} else if d.IsLowOnInodes() {
			j.add(Disk, n.Name, Warning, freeInodes, "%s has only %d inodes free for %s", n.Name, d.FreeInodes, d.Path).addCauses(d.Path)
		}
	}
	for _, dir := range limitList(n.Report.Vitals.FullTempDirs) {
		j.add(Disk, n.Name, Warning, "Make room there, but keep the files of PostgreSQL and systemd.",
			"%s is full on %s, so a start of PostgreSQL or of a daemon can fail", dir, n.Name).
			addCauses(dir)
	}
}

// MonitorDown is the cause of the alarm Daemon for a node whose monitor does not run.
const MonitorDown = "monitor"

func (j *judge) daemons(n Node) {
	down := func(unit string) {
		j.add(Daemon, n.Name, Warning, "See 'systemctl status understudy-"+unit+"' there.", "%s does not work on %s", unit, n.Name).addCauses(unit)
	}
	_, agentDown := n.Failing[cluster.SerfHealth]
	if agentDown { // then no check has a result, even if check-runner works
		down("consul")
	} else if _, fails := n.Failing[string(cluster.CheckHeartbeat)]; fails || n.lacksResults() {
		down("check-runner")
	} else if n.Report.Role() == cluster.RoleStandby && !j.IsStale() {
		j.standbyChecks(n)
	}
	if n.Report.WatcherDown {
		down("consul-watcher")
	}
	if n.Report.Vitals.At.IsZero() {
		down(MonitorDown)
	} else if !n.Report.Vitals.HasConsul && !j.IsStale() && !agentDown {
		j.add(Daemon, n.Name, Warning,
			"Check ports 8300 (TCP) and 8301 (TCP and UDP) between the hosts, and 'journalctl -u understudy-consul' there.",
			"%s cannot use Consul, so the next failover may fail", n.Name).addCauses("consul")
	}
	if closed := limitList(n.Report.Vitals.ClosedPorts); len(closed) > 0 {
		j.add(Daemon, n.Name, Warning, "Check the firewalls between these hosts; see docs/reference/ports.md.",
			"%s cannot open new connections to %s, so the next failover may fail", n.Name, strings.Join(closed, ", ")).addCauses("ports")
	}
	if n.Report.Vitals.RaftLost && !n.Report.Vitals.StateLost && !agentDown {
		j.add(Daemon, n.Name, Warning, `Do not reboot yet. See "Consul's data was deleted" in docs/guides/troubleshooting.md.`,
			"Consul's data on %s was deleted, so Consul may find no leader after a restart", n.Name).addCauses("raft lost")
	}
	if n.Report.Vitals.RaftBehind && !j.IsStale() && !agentDown {
		j.add(Daemon, n.Name, Warning, "See 'journalctl -u understudy-consul' there. Check that /var/lib/understudy is writable and has room, "+
			"and then restart that unit.", "Consul on %s does not store changes, so the next failover may fail", n.Name).addCauses("raft")
	}
	if n.Report.Vitals.UnitsRefused {
		j.add(Daemon, n.Name, Warning, "Run 'understudy install-permissions' there, and see 'systemctl status polkit'. "+
			"Make configuration management keep /etc/polkit-1/rules.d/50-understudy.rules.",
			"the daemons on %s cannot start or stop units, so a failover would not move the leader units", n.Name).addCauses("polkit")
	}
	if disabled := limitList(n.Report.Vitals.Disabled); len(disabled) > 0 {
		j.add(Daemon, n.Name, Warning, "Run 'systemctl enable' there for each of these units.",
			"the next boot of %s would not start %s", n.Name, strings.Join(disabled, ", ")).addCauses("disabled")
	}
	if crashing := limitList(n.Report.Vitals.Crashing); len(crashing) > 0 {
		j.add(Daemon, n.Name, Warning, "'journalctl -u UNIT' there says why. The alarm ends a few minutes after the last crash.",
			"%s keeps crashing on %s", strings.Join(crashing, ", "), n.Name).addCauses("crashing")
	}
	if problem := n.Report.Vitals.ChannelProblem; problem != "" {
		about := ""
		if n.Kind == cluster.Runner { // it must not raise or hide the cluster's alarm
			about = n.Name
		}
		j.add(Channel, about, Warning, "Run 'understudy alerts test' on "+n.Name+".",
			"%s cannot send alerts: %s", n.Name, problem)
	}
}

// standbyChecks reports a standby that streams, but fails a check that the leader lock needs.
func (j *judge) standbyChecks(n Node) {
	check, remedy := cluster.CheckPort, "Check PostgreSQL's listen_addresses there, and that the firewall lets that host connect to its own address."
	if _, fails := n.Failure(check); !fails {
		check, remedy = cluster.CheckAnswer, "See PostgreSQL's log there, and 'journalctl -u understudy-check-runner'."
	}
	if output, fails := n.Failure(check); fails {
		j.add(Daemon, n.Name, Warning, remedy, "%s streams, but cannot take over, because its PostgreSQL %s", n.Name, output).addCauses(string(check))
	}
}

// servers reports Consul servers that belong to no member. It relies on the active node's monitor,
// whose agent reaches Consul's leader.
func (j *judge) servers() {
	if strays := limitList(j.Node(j.active).Report.Vitals.StrayServers); len(strays) > 0 {
		j.add(Daemon, "", Warning, cluster.StrayRemedy(strays[0]),
			"Consul still counts the vote of a removed node at %s, so the next failover may fail", strings.Join(strays, ", ")).addCauses(strays...)
	}
}

package health

import (
	"slices"
	"time"
)

// Severity says how urgent something is.
type Severity string

// The severities.
const (
	Info     Severity = "info"
	Warning  Severity = "warning"  // some redundancy is missing, or soon will be
	Critical Severity = "critical" // the application is down, or one more fault loses data
)

// Rank orders severities. It is also the exit code that Nagios expects.
func (s Severity) Rank() int { return max(0, slices.Index([]Severity{Info, Warning, Critical}, s)) }

// Kind is a kind of alarm.
type Kind string

// The kinds of alarm. Kinds describes them.
const (
	Outdated    Kind = "outdated"
	NoActive    Kind = "no-active"
	CutOff      Kind = "cut-off"
	NoConsul    Kind = "no-consul"
	Logins      Kind = "logins"
	WALHangs    Kind = "wal-hangs"
	Unprotected Kind = "unprotected"
	Offline     Kind = "offline"
	Replication Kind = "replication"
	Application Kind = "application"
	Address     Kind = "address"
	Files       Kind = "files"
	FilesHeld   Kind = "files-decision"
	KeptWrites  Kind = "kept-writes"
	Unlogged    Kind = "unlogged"
	Config      Kind = "config"
	Disk        Kind = "disk"
	Certificate Kind = "certificate"
	Clock       Kind = "clock"
	Daemon      Kind = "daemon"
	Backup      Kind = "backup"
	BackupDrill Kind = "backup-drill"
	Restoring   Kind = "restore"
	JobFailed   Kind = "job-failed"
	JobsStuck   Kind = "jobs"
	Channel     Kind = "channel"
	Paused      Kind = "paused"
	Maintenance Kind = "maintenance"
)

// fromVitals lists the kinds that a node's monitor reports. They are not cleared while it is down.
// An alarm without a node depends on the active node's monitor.
var fromVitals = []Kind{KeptWrites, Config, Disk, Certificate, Backup, BackupDrill, JobsStuck, Channel}

// fromChecks lists the kinds that a node's checks report. They are not cleared while a check has no
// result.
var fromChecks = []Kind{Application, Disk, Files}

// KindInfo describes a kind of alarm.
type KindInfo struct {
	Kind       Kind
	RaiseAfter time.Duration // how long the problem must last before it is raised
	Good       string        // what doctor prints if there is no such alarm
}

// Kinds lists all kinds of alarm, the worst first.
func Kinds() []KindInfo {
	return []KindInfo{
		{Outdated, 5 * time.Second, "no node has seen a newer state than Consul has"},
		{NoActive, 10 * time.Second, "a node is active"},
		{CutOff, 3 * time.Second, "this node is in the majority"}, // by then it is known who serves
		{NoConsul, 15 * time.Second, "Consul has a leader"},
		{Logins, 15 * time.Second, "no lock keeps new sessions out"},
		{WALHangs, 10 * time.Second, "no hung process or disk keeps WAL from being written"},
		{Unprotected, 5 * time.Second, "a standby has the commits"},
		{Offline, 5 * time.Second, "every member answers"},
		{Replication, 15 * time.Second, "the standbys stream and keep up"},
		{Application, 10 * time.Second, "the units run and pass their checks"},
		{Address, 10 * time.Second, "the stable address, if any, is on the active node"},
		{Files, 30 * time.Second, "every node has the files"},
		{FilesHeld, 5 * time.Second, "no removal, conflict or warning about files waits for you"},
		{KeptWrites, 0, "no diverged writes wait for your review"},
		{Unlogged, 10 * time.Minute, "no UNLOGGED table has rows, or allow_unlogged is set"}, // an import may use one briefly
		{Config, time.Minute, "every node has the configuration and PostgreSQL's settings"},
		{Disk, 5 * time.Second, "the disks have room, and every node has its state and can write it"},
		{Certificate, 0, "the certificates last for another month"},
		{Clock, 10 * time.Second, "the clocks agree"},
		{Daemon, 30 * time.Second, "Consul, consul-watcher, check-runner and the monitor run on every node"},
		{Backup, 15 * time.Second, "the backups, if any, are recent"},
		{BackupDrill, 0, "the newest backup has no damaged page, and no restore drill or verification of files has failed"},
		{Restoring, 15 * time.Minute, "no restore is unfinished"},
		{JobFailed, 0, "no job has just failed"},
		{JobsStuck, 30 * time.Second, "the jobs, if any, can run"},
		{Channel, time.Minute, "no alert is stuck"},
		{Paused, time.Hour, "automatic failover is on"},
		{Maintenance, time.Hour, "maintenance is off"},
	}
}

func (k Kind) index() int {
	return slices.IndexFunc(Kinds(), func(info KindInfo) bool { return info.Kind == k })
}

// RaiseAfter returns how long a problem of this kind must last before its alarm is raised.
func (k Kind) RaiseAfter() time.Duration { return Kinds()[k.index()].RaiseAfter }

// Package backups decides about backups: when one is due, which node takes it, which WAL goes to
// the archive, and what a restore to a point in time needs.
package backups

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Task is a kind of work that runs on a schedule or on request.
type Task string

// The tasks.
const (
	Database Task = "database" // a base backup
	Files    Task = "files"    // a backup of the folders and the configuration
	WAL      Task = "wal"      // ends the current WAL segment, so that it can be archived
	Drill    Task = "drill"    // restores the newest backup, and compares it with the cluster
)

// Tasks returns all tasks.
func Tasks() []Task { return []Task{Database, Files, WAL, Drill} }

// Noun names a task in a sentence.
func (t Task) Noun() string {
	return map[Task]string{Database: "backup of the database", Files: "backup of the files", WAL: "archiving of WAL", Drill: "restore drill"}[t]
}

// StalledAfter returns how long a task may show no progress before it counts as hanging. The drill
// gets longer, because it shows none while it reads the tables of a database.
func (t Task) StalledAfter() time.Duration {
	if t == Drill {
		return 24 * time.Hour
	}
	return time.Hour
}

// Off is the schedule of a task that runs only on request.
const Off = "off"

var defaultSchedules = map[Task]string{Database: "0 2 * * *", Files: "@every 15m", WAL: "@every 1m", Drill: "0 4 * * SUN"}

// State is what the managers share about backups. It is one key in Consul.
type State struct {
	Since     time.Time       `json:"since,omitzero"`      // when backups were turned on; zero: they are off
	Schedules map[Task]string `json:"schedules,omitempty"` // those that differ from the default
	Runs      map[Task]Run    `json:"runs,omitempty"`
	Archive   Archive         `json:"archive"`
	Nodes     map[string]Node `json:"nodes,omitempty"`

	VerifyFailed time.Time `json:"verify_failed,omitzero"` // when it last failed for the database
	ReaderSeen   time.Time `json:"held,omitzero"`          // the last heartbeat of whoever reads the backups of files
	LockedSince  time.Time `json:"locked_since,omitzero"`  // since when a lock puts off the deletion of old backups of files

	// FilesFailedVerify is true from a failed verification of the files until one passes. A new
	// backup does not end it, because restic reuses damaged data.
	FilesFailedVerify bool `json:"files_failed_verify,omitempty"`

	// TakenOverBy is the cluster whose take-over of the repository has turned the backups off.
	TakenOverBy string `json:"taken_over_by,omitempty"`

	// DamagedOn is the node that took the newest backup of the database, if that has damaged pages.
	DamagedOn string `json:"damaged_on,omitempty"`
}

// DamagedFilesRemedy says how to get good backups of files again.
const DamagedFilesRemedy = "If 'understudy backup list' warns of a backup, follow that warning first. " +
	"New backups of files reuse damaged data. If 'understudy backup verify' fails again, keep this repository, " +
	"and name an empty one on every manager. Restart understudy-backup-runner there, " +
	"and run 'understudy backup create --take-over' and 'understudy backup verify'"

// DescribeTakeOver says why the backups are off.
func DescribeTakeOver(clusterID string) string {
	return fmt.Sprintf("cluster %s has taken over the repository, so this cluster's backups are off", clusterID)
}

// Run is the latest run of a task.
type Run struct {
	Requests int `json:"requests,omitempty"` // counts the requests for a run
	Answered int `json:"answered,omitempty"` // how many of them came before the last run that has ended

	Node     string    `json:"node,omitempty"`
	Began    time.Time `json:"began,omitzero"`
	Seen     time.Time `json:"seen,omitzero"` // the last heartbeat; zero once the run has ended
	Progress string    `json:"progress,omitempty"`
	Deleting bool      `json:"deleting,omitempty"` // it has begun to delete old backups

	Ended     time.Time `json:"ended,omitzero"`
	Error     string    `json:"error,omitempty"`
	Result    string    `json:"result,omitempty"`
	Succeeded time.Time `json:"succeeded,omitzero"` // when the last good run began
}

// Archive is the state of WAL archiving.
type Archive struct {
	End     wal.Position  `json:"end"` // of the last archived segment; zero: none yet
	Epoch   cluster.Epoch `json:"epoch"`
	Problem string        `json:"problem,omitempty"`
	Gap     time.Time     `json:"gap,omitzero"` // when the archive was last found to lack WAL
}

// Node is what a manager reports about itself.
type Node struct {
	Seen      time.Time `json:"seen"`
	Problem   string    `json:"problem,omitempty"` // why it cannot use the repository
	IsCurrent bool      `json:"is_current"`        // it streams, and keeps up with all roots
	Roots     string    `json:"roots,omitempty"`   // see Roots.Checksum; empty from an older release

	// UnknownOwners says that some of its files have another host's number as their owner. Its backup
	// would give them to whoever has that number on this host.
	UnknownOwners bool `json:"unknown_owners,omitempty"`

	Repository string       `json:"repository,omitempty"` // empty without one, and from an older release
	KeepDays   int          `json:"keep_days,omitempty"`  // zero in the same cases
	Foreign    wal.Timeline `json:"foreign,omitempty"`    // a timeline that somebody else has archived

	// Version is that of pgBackRest and of its session. A standby needs the same as the active node.
	Version string `json:"version"`
}

// A run or a node that has been silent for SilentAfter counts as dead.
const (
	HeartbeatEvery = 5 * time.Second
	SilentAfter    = 20 * time.Second
)

// IsRunning reports whether a node works on the task.
func (r Run) IsRunning(now time.Time) bool { return now.Sub(r.Seen) < SilentAfter }

// IsRequested reports whether somebody waits for a run.
func (r Run) IsRequested() bool { return r.Requests > r.Answered }

// End records the result of the run that began as claim.
func (r *Run) End(claim Run, result, failure string, now time.Time) {
	r.Answered, r.Ended, r.Result, r.Error = claim.Requests, now, result, failure
	if failure == "" {
		r.Succeeded = claim.Began
	}
}

// IsAlive reports whether the node's backup-runner runs.
func (n Node) IsAlive(now time.Time) bool { return now.Sub(n.Seen) < SilentAfter }

// EndSilent ends the runs and the nodes whose heartbeats are dated ahead of now, but have not
// changed since earlier. The caller must have read earlier at least SilentAfter ago.
//
// The date alone proves nothing. A node with a wrong clock may be alive, and two nodes would then
// take a run from each other until neither completes it.
func (s *State) EndSilent(earlier State, now time.Time) {
	for t, run := range s.Runs {
		if run.Seen.After(now) && run.Seen.Equal(earlier.Runs[t].Seen) {
			s.Change(t, func(run *Run) { run.Seen = time.Time{} })
		}
	}
	for name, n := range s.Nodes {
		if n.Seen.After(now) && n.Seen.Equal(earlier.Nodes[name].Seen) {
			n.Seen = now.Add(-SilentAfter)
			s.Nodes[name] = n
		}
	}
}

// Schedule returns the schedule of a task.
func (s State) Schedule(t Task) string {
	if schedule, ok := s.Schedules[t]; ok {
		return schedule
	}
	return defaultSchedules[t]
}

// Change changes the run of a task.
func (s *State) Change(t Task, change func(*Run)) {
	if s.Runs == nil {
		s.Runs = map[Task]Run{}
	}
	run := s.Runs[t]
	change(&run)
	s.Runs[t] = run
}

// isFuture reports whether a time comes from a clock that was ahead.
func isFuture(t, now time.Time) bool { return t.Sub(now) > time.Minute }

// Next returns when a task is due by its schedule, which may be in the past. It is zero for a task
// that is off. The first backup is due at once, and so is one after a gap in the archive.
//
// A success in the future counts as none, once that node's clock is right again. Until then, the
// nodes would take turns without a pause.
func (s State) Next(t Task, now time.Time) time.Time {
	schedule, err := cluster.ParseSchedule(s.Schedule(t))
	last := s.Runs[t].Succeeded
	hasNotRunSince := func(t time.Time) bool { return last.Before(t) && !isFuture(t, now) }
	switch {
	case err != nil || s.Since.IsZero():
		return time.Time{}
	case isFuture(last, now) && !isFuture(s.Nodes[s.Runs[t].Node].Seen, now):
		return now
	case hasNotRunSince(s.Since) && t == Drill:
		return schedule.Next(s.Since)
	case hasNotRunSince(s.Since):
		return s.Since
	case t == Database && hasNotRunSince(s.Archive.Gap):
		return s.Archive.Gap
	}
	return schedule.Next(last)
}

// ArchivedUntil returns a time up to which the archive has every commit of a branch, or the zero
// time. The task WAL says nothing about a branch that the cluster has left.
func (s State) ArchivedUntil(b Branch, v cluster.View, now time.Time) time.Time {
	last := s.Runs[WAL].Succeeded
	if _, ok := b.Shared(s.Archive.End); !ok || v.IsUndone(b.Timeline) || isFuture(last, now) {
		return time.Time{}
	}
	return last
}

// retryAfter is the pause after a failed run.
var retryAfter = map[Task]time.Duration{Database: 10 * time.Minute, Files: time.Minute, WAL: 10 * time.Second, Drill: 6 * time.Hour}

// IsDue reports whether a task should start now. During a restore only WAL is archived, except for
// the backup that the restore requests before it changes anything.
func (s State) IsDue(t Task, restore *cluster.Restore, now time.Time) bool {
	run, next := s.Runs[t], s.Next(t, now)
	switch {
	case s.Since.IsZero() || run.IsRunning(now) || !t.MayRunDuring(restore):
		return false
	case run.IsRequested():
		return true
	case restore != nil && t != WAL, run.Error != "" && now.Sub(run.Ended).Abs() < retryAfter[t]:
		return false
	}
	return !next.IsZero() && !now.Before(next)
}

// MayRunDuring reports whether a task may run now. restore is nil if none is under way.
func (t Task) MayRunDuring(restore *cluster.Restore) bool {
	return restore == nil || restore.Step == cluster.RestoreStopping || t == WAL
}

// Worker returns the node that should run a task, or "" if no node is active. It prefers a standby,
// so that the active node keeps its processor and its disk for the application. A standby saves
// the files only if it has the active node's roots, and knows all owners.
func (s State) Worker(t Task, v cluster.View, now time.Time) string {
	active, ok := v.Active()
	if !ok {
		return ""
	}
	for _, name := range v.Managers() {
		n := s.Nodes[name]
		inSync := v.SyncMode() == cluster.Async || slices.Contains(v.Sync.Members, name)
		roots := s.Nodes[active.Name].Roots
		hasFiles := t != Files || (roots == "" || n.Roots == roots) && !n.UnknownOwners
		if t != WAL && name != active.Name && inSync && hasFiles && n.IsAlive(now) && n.IsCurrent && n.Problem == "" &&
			n.Version == s.Nodes[active.Name].Version { // pgBackRest works only with its own version
			return name
		}
	}
	return active.Name
}

// Claim starts a run on a node, if the task is due there. The node must not be running the task.
func (s *State) Claim(t Task, node string, v cluster.View, now time.Time) bool {
	if s.Runs[t].Node == node {
		s.Change(t, func(run *Run) { run.Seen = time.Time{} }) // its backup-runner may have been killed
	}
	if !s.IsDue(t, v.Restore(), now) || s.Worker(t, v, now) != node {
		return false
	}
	s.Change(t, func(run *Run) { run.Node, run.Began, run.Seen, run.Deleting = node, now, now, false })
	return true
}

// ReaderTTL is how long after a reader's last heartbeat no backup of files is deleted.
const ReaderTTL = 5 * time.Minute

// BeginDeleting lets the running task Files delete old backups, unless somebody reads.
func (s *State) BeginDeleting(now time.Time) bool {
	if now.Sub(s.ReaderSeen).Abs() < ReaderTTL {
		return false
	}
	s.Change(Files, func(run *Run) { run.Deleting = true })
	return true
}

// LockedFor is how long a lock may put off the deletion of old backups without an alarm.
const LockedFor = 24 * time.Hour

// NoteLock records whether a deletion has found the repository locked. It reports whether the
// deletion may wait for a later run.
func (s *State) NoteLock(isLocked bool, now time.Time) bool {
	if !isLocked {
		s.LockedSince = time.Time{}
	} else if s.LockedSince.IsZero() || isFuture(s.LockedSince, now) {
		s.LockedSince = now
	}
	return isLocked && now.Sub(s.LockedSince) < LockedFor
}

// IsDeleting reports whether old backups of files may be being deleted now.
func (s State) IsDeleting(now time.Time) bool {
	return s.Runs[Files].Deleting && s.Runs[Files].IsRunning(now)
}

// Note stores a node's report if it has changed or a heartbeat is due, and drops former members.
func (s *State) Note(name string, n Node, v cluster.View, now time.Time) {
	old := s.Nodes[name]
	if n.Seen = old.Seen; n == old && now.Sub(old.Seen).Abs() < HeartbeatEvery {
		return
	}
	if s.Nodes == nil {
		s.Nodes = map[string]Node{}
	}
	n.Seen = now
	s.Nodes[name] = n
	maps.DeleteFunc(s.Nodes, func(name string, _ Node) bool { return v.Nodes[name].Name == "" })
}

// Report judges the backups for alarms and metrics. configured is true if this host names a
// repository.
func (s State) Report(configured bool, now time.Time) cluster.BackupReport {
	r := cluster.BackupReport{Configured: configured, Succeeded: map[string]time.Time{}}
	switch {
	case configured && s.Since.IsZero():
		r.Problem = "backups are configured, but not turned on"
		if s.TakenOverBy != "" {
			r.Problem = DescribeTakeOver(s.TakenOverBy)
		}
	case !configured && !s.Since.IsZero():
		r.Problem = "backups are on, but the active node has not read a section backup in its understudy.yaml"
	}
	if !configured || s.Since.IsZero() {
		return r
	}
	r.FilesFailedVerify, r.DamagedOn = s.FilesFailedVerify, s.DamagedOn
	var problems []string
	for _, name := range slices.Sorted(maps.Keys(s.Nodes)) {
		if n := s.Nodes[name]; n.IsAlive(now) && n.Foreign > 0 {
			problems = append(problems, DescribeForeign(n.Foreign))
		}
	}
	others := []string{s.problem(Database, now), s.problem(Files, now)}
	if s.Archive.Problem != "" { // the tasks then probably fail for the same reason
		others = []string{"WAL is not archived: " + s.Archive.Problem}
		problems = append(problems, others...)
	}
	for _, t := range Tasks() {
		r.Succeeded[string(t)] = s.Runs[t].Succeeded
		if problem := s.problem(t, now); t == Drill {
			r.DrillProblem = problem
		} else if problem != "" {
			problems = append(problems, problem)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(s.Nodes)) {
		if n := s.Nodes[name]; n.IsAlive(now) && n.Problem != "" {
			problems = append(problems, fmt.Sprintf("%s cannot use the repository: %s", name, n.Problem))
		}
	}
	// With different repositories, all backups would succeed, but no repository would have them all.
	// The lowest keep_days would decide when backups are deleted.
	r.Problem = cmp.Or(append(problems,
		describeDifferent(s, now, "the managers name different repositories", func(n Node) string { return n.Repository }),
		describeDifferent(s, now, "the managers have different values of keep_days", func(n Node) int { return n.KeepDays }))...)
	r.Others = slices.DeleteFunc(others, func(p string) bool { return p == "" || p == r.Problem })
	return r
}

// describeDifferent returns the problem with each manager's value of a setting, or "" if they
// agree. It ignores silent nodes, and those that report no value.
func describeDifferent[T comparable](s State, now time.Time, problem string, setting func(Node) T) string {
	var named []string
	var none T
	distinct := map[T]bool{}
	for _, name := range slices.Sorted(maps.Keys(s.Nodes)) {
		if n := s.Nodes[name]; n.IsAlive(now) && setting(n) != none {
			named, distinct[setting(n)] = append(named, fmt.Sprintf("%v on %s", setting(n), name)), true
		}
	}
	if len(distinct) < 2 {
		return ""
	}
	return problem + ": " + strings.Join(named, ", ")
}

// problem says that the last run of a task has failed or is too old, or returns "". A task may be
// late by its own period, but at least by two minutes and at most by six hours. A task that is off
// has no problem, because no later run would end it. A gap in the archive is a problem until a
// backup covers it.
func (s State) problem(t Task, now time.Time) string {
	hasGap := t == Database && s.Runs[t].Succeeded.Before(s.Archive.Gap) && !isFuture(s.Archive.Gap, now)
	if s.Schedule(t) == Off {
		if hasGap {
			return "the archive has a gap, so no later time can be restored; run 'understudy backup create'"
		}
		return ""
	}
	run, due := s.Runs[t], s.Next(t, now)
	if run.Error != "" {
		return fmt.Sprintf("the last %s failed on %s: %s", t.Noun(), run.Node, run.Error)
	}
	schedule, err := cluster.ParseSchedule(s.Schedule(t))
	switch {
	case err == nil && isFuture(run.Succeeded, now):
		return fmt.Sprintf("the last %s is dated in the future; check the clock of %s", t.Noun(), run.Node)
	case hasGap:
		return "the archive has a gap, so no later time can be restored; a new backup of the database is due or running"
	case err != nil || now.Sub(due) <= min(max(schedule.Next(due).Sub(due), 2*time.Minute), 6*time.Hour):
		return ""
	case run.Succeeded.IsZero():
		return fmt.Sprintf("no %s has succeeded yet", t.Noun())
	}
	return fmt.Sprintf("the last %s is too old: it is from %s", t.Noun(), run.Succeeded.UTC().Format("2006-01-02 15:04 MST"))
}

// Checksums describes the tables of one database at one position in the WAL.
type Checksums struct {
	Database string                   `json:"database"`
	Before   wal.LSN                  `json:"before"` // they include exactly the commits before this LSN
	Tables   map[string]TableChecksum `json:"tables"`
}

// TableChecksum describes the rows of a table, whatever their order.
type TableChecksum struct {
	Rows int64  `json:"rows"`
	Sum  string `json:"sum"`
}

// Locked is the checksum of a table that a restored database cannot read, because a transaction
// held an exclusive lock on it at that LSN.
var Locked = TableChecksum{Sum: "locked"}

// Compare returns an error unless a restored database has all tables of c, with the same rows.
func (c Checksums) Compare(restored map[string]TableChecksum) error {
	for _, name := range slices.Sorted(maps.Keys(c.Tables)) {
		if got, want := restored[name], c.Tables[name]; got != want {
			return fmt.Errorf("table %s of database %s differs at %s: the cluster has %d rows with checksum %s, the backup %d with %s",
				name, c.Database, c.Before, want.Rows, want.Sum, got.Rows, cmp.Or(got.Sum, "none"))
		}
	}
	return nil
}

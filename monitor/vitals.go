package monitor

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
	"github.com/understudy-ha/understudy/registry"
)

// measureEvery is how often the disks, the certificates and the exports are read.
const measureEvery = 4 * time.Second

// vitals measures this host, for handler-runner to add to its report.
type vitals struct {
	host *node.Host
	last cluster.Vitals
	conf *config.Config // as readConfig last found it; nil if it was unusable

	probes  []*diskProbe
	backups atomic.Pointer[cluster.BackupReport] // set by watchBackups

	closedPorts  atomic.Pointer[[]string]                 // set by watchPorts
	roundTrips   atomic.Pointer[map[string]time.Duration] // set by watchPorts
	disabled     atomic.Pointer[[]string]                 // set by watchBoot
	crashing     atomic.Pointer[[]string]                 // set by watchRestarts
	strayServers atomic.Pointer[[]string]                 // set by watchServers
	raftBehind   atomic.Bool                              // set by watchRaftLog
	unitsRefused atomic.Bool                              // set by watchPolkit
}

// publish writes the vitals when they are due, or when the monitor's own state has changed.
func (v *vitals) publish(hasConsul bool, n *notifier) {
	problem := n.problem()
	if time.Since(v.last.At) < measureEvery && hasConsul == v.last.HasConsul && problem == v.last.ChannelProblem {
		return
	}
	v.last = cluster.Vitals{At: time.Now(), PID: os.Getpid(), HasConsul: hasConsul, Channels: namesOf(n.channels), ChannelProblem: problem,
		StateLost: v.stateLost(), RaftLost: v.raftLost(), Disks: v.disks(), KeptWrites: v.keptWrites(),
		TookOverIn: n.local.get().TookOverIn, UnitsRefused: v.unitsRefused.Load(), RaftBehind: v.raftBehind.Load()}
	v.last.Folders, v.last.ConfigProblem = v.readConfig()
	v.last.Jobs, v.last.FullTempDirs, v.last.Ports = v.jobs(), v.fullTempDirs(), v.host.Record.Node.Ports
	if v.conf != nil {
		v.last.StatusPort, v.last.EtcPaths = v.conf.StatusPort(), etcPathsOf(*v.conf)
	}
	v.last.UnreadableKey, v.last.NoCAKey, v.last.RenewalStuck = v.unreadableKey(), v.lacksCAKey(), v.isRenewalStuck()
	if report := v.backups.Load(); report != nil {
		v.last.Backups = *report
	}
	if roundTrips := v.roundTrips.Load(); roundTrips != nil {
		v.last.RoundTrips = *roundTrips
	}
	v.last.ClosedPorts, v.last.StrayServers = listOf(&v.closedPorts), listOf(&v.strayServers)
	v.last.Disabled, v.last.Crashing = listOf(&v.disabled), listOf(&v.crashing)
	if certs, err := v.host.Certs.Info(); err == nil {
		v.last.CertExpires, v.last.CAExpires = certs.Own.NotAfter, certs.CAs[0].NotAfter
	}
	if err := statefile.Write(v.host.Layout.Vitals(), v.last); err != nil {
		v.host.Log.Warn("vitals not written", "error", err)
	}
}

// listOf returns what a watcher has stored, or nil before its first result.
func listOf(p *atomic.Pointer[[]string]) []string {
	if list := p.Load(); list != nil {
		return *list
	}
	return nil
}

// watchBackups judges the backups until ctx ends. The monitor does that, because a dead
// backup-runner must cause an alarm too. It does so on every manager: after a failover to one that
// lacks the section backup, backups would otherwise end silently.
func (v *vitals) watchBackups(ctx context.Context, reg *registry.Client) {
	for pause := time.Duration(0); v.host.Record.Node.Kind.HasDatabase() && wait.Sleep(ctx, pause) == nil; pause = measureEvery {
		switch state, err := reg.Backups.Get(ctx); {
		case err == nil:
			v.backups.Store(new(state.Report(v.host.Config.Backup != nil, time.Now())))
		case errors.Is(err, registry.ErrRefused) && v.host.Config.Backup != nil:
			v.backups.Store(&cluster.BackupReport{Configured: true,
				Problem: "this node joined before there were backups; remove it and join it again"})
		}
	}
}

// readConfig returns the folders that understudy.yaml lists now, and why it cannot be used. It
// leaves out the parser's message. That could quote a secret, and all nodes read this.
func (v *vitals) readConfig() (folders map[string][]string, problem string) {
	conf, err := config.LoadFor(v.host.Layout.Root, v.host.Record.Node.PostgresVer)
	v.conf = nil
	switch {
	case errors.Is(err, os.ErrNotExist):
		return nil, "is missing"
	case errors.Is(err, os.ErrPermission):
		return nil, "is not readable for the user understudy"
	case err != nil:
		return nil, "is invalid"
	}
	if v.host.Record.Node.Kind == cluster.Witness {
		conf = conf.ForWitness()
	}
	v.conf, folders = &conf, map[string][]string{}
	for _, f := range conf.Files {
		folders[string(v.host.Layout.FilePath(f.Path))] = f.Ignore
	}
	// The other nodes keep dialing the ports of the record.
	if own := v.host.Record.Node.Ports; own.API != 0 && own.API != conf.APIPort() || own.Postgres != 0 && own.Postgres != conf.Postgres.Port {
		return folders, "has another api.listen or postgres.port than the node has joined with"
	}
	next := node.Host{Config: conf, Layout: v.host.Layout, Record: v.host.Record}
	if err := next.CheckListeners(); err != nil {
		return folders, err.Error()
	}
	return folders, missingFile(next)
}

// etcPathsOf returns the paths under config:, each with its units.
func etcPathsOf(conf config.Config) map[string][]string {
	paths := map[string][]string{}
	for _, p := range conf.Etc {
		paths[p.Path] = p.Units()
	}
	return paths
}

// missingFile says which file of h.Config would keep handler-runner from starting, or returns "".
func missingFile(h node.Host) string {
	if h.Record.Member && h.Record.Node.Kind.HasDatabase() && h.CheckPostgresManaged() != nil {
		return "selects a unit of PostgreSQL that lacks understudy's drop-in"
	}
	if _, err := h.BasicAuth(); err != nil {
		return "names a status.basic_auth_file from which the user understudy cannot read user:password"
	}
	return ""
}

// stateLost reports whether the state directory was deleted or covered while the daemons run.
func (v *vitals) stateLost() bool {
	_, err := os.Stat(v.host.Layout.Membership())
	return errors.Is(err, os.ErrNotExist)
}

// raftLost reports whether this voter's Raft log was deleted. A running Consul keeps writing to the
// deleted files, and notices nothing. It creates the folder raft again for its next snapshot.
func (v *vitals) raftLost() bool {
	_, err := os.Stat(filepath.Join(v.host.Layout.ConsulData(), "raft", "wal"))
	return v.host.Record.Node.Kind.Votes() && errors.Is(err, os.ErrNotExist)
}

// jobs returns the report of job-runner. One without jobs is written only once.
func (v *vitals) jobs() cluster.JobsReport {
	report, err := statefile.Read[cluster.JobsReport](v.host.Layout.Jobs())
	if err != nil {
		report.Declared = v.host.Config.JobsChecksum()
	}
	if report.Declared != "" && time.Since(report.At) > config.StaleAfter {
		return cluster.JobsReport{Declared: report.Declared, Problem: "job-runner does not work"}
	}
	// Executors read the file again, so an edit works here although Declared does not show it.
	if report.Problem == "" && v.conf != nil && v.conf.JobsChecksum() != report.Declared {
		report.Problem = "job-runner has not read the current jobs: in understudy.yaml; restart understudy-job-runner"
	}
	return report
}

// disks returns each file system that the node needs, once. One that hangs keeps its last
// measurement, so that the monitor still measures the others and sends alerts.
func (v *vitals) disks() (disks []cluster.Disk) {
	if v.probes == nil {
		for _, path := range v.diskPaths() {
			v.probes = append(v.probes, &diskProbe{path: path})
		}
	}
	var running []<-chan struct{}
	for _, p := range v.probes {
		running = append(running, p.start())
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	var seen []uint64
	for i, p := range v.probes {
		select {
		case <-running[i]:
		case <-ctx.Done():
		}
		if m := p.last.Load(); m != nil && !slices.Contains(seen, m.device) {
			d := m.Disk
			d.Path = string(v.host.Layout.FilePath(d.Path))
			seen, disks = append(seen, m.device), append(disks, d)
		}
	}
	return disks
}

func (v *vitals) diskPaths() (paths []string) {
	if v.host.Record.Node.Kind.HasDatabase() {
		paths = append(paths, v.host.Config.Postgres.DataDir)
	}
	for _, f := range v.host.Config.Files {
		paths = append(paths, f.Path)
	}
	return append(paths, v.host.Layout.State, filepath.Join(v.host.Layout.FileSync(), "versions"))
}

// fullTempDirs returns the temporary directories that have no room. Any local user can fill them.
// The units' sandboxes need /tmp, and PostgreSQL needs /dev/shm.
func (v *vitals) fullTempDirs() (full []string) {
	dirs := []string{"/tmp"}
	if v.host.Record.Node.Kind.HasDatabase() {
		dirs = append(dirs, "/dev/shm")
	}
	for _, dir := range dirs {
		d := measureDisk(filepath.Join(v.host.Layout.Root, dir))
		if d != nil && (d.IsFull() || d.IsOutOfInodes()) {
			full = append(full, dir)
		}
	}
	return full
}

// diskProbe measures the file system of a path.
type diskProbe struct {
	path string
	done chan struct{}                // closed when the latest measurement has ended
	last atomic.Pointer[measuredDisk] // nil if that has failed
}

type measuredDisk struct {
	cluster.Disk
	device uint64
}

// start begins a measurement unless one is under way. The channel is closed when it has ended.
func (p *diskProbe) start() <-chan struct{} {
	if p.done != nil {
		select {
		case <-p.done:
		default:
			return p.done
		}
	}
	done := make(chan struct{})
	p.done = done
	go func() {
		defer close(done)
		p.last.Store(measureDisk(nearestReachable(p.path)))
	}()
	return done
}

func measureDisk(path string) *measuredDisk {
	var file unix.Stat_t
	var fs unix.Statfs_t
	if unix.Stat(path, &file) != nil || unix.Statfs(path, &fs) != nil || fs.Blocks == 0 {
		return nil
	}
	return &measuredDisk{device: file.Dev, Disk: cluster.Disk{Path: path,
		Free: int64(fs.Bavail) * fs.Bsize, Size: int64(fs.Blocks) * fs.Bsize, FreeInodes: fs.Ffree, Inodes: fs.Files}}
}

// nearestReachable returns path, or the directory above it that this user may not enter.
func nearestReachable(path string) string {
	if _, err := os.Stat(path); errors.Is(err, os.ErrPermission) && filepath.Dir(path) != path {
		return nearestReachable(filepath.Dir(path))
	}
	return path
}

func (v *vitals) keptWrites() (ids []string) {
	exports, err := divergence.List(v.host.Layout.Divergence())
	if err != nil {
		return v.last.KeptWrites
	}
	for _, e := range exports {
		if e.NeedsReview() {
			ids = append(ids, e.ID)
		}
	}
	return ids
}

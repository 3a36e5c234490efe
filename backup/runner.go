package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

const (
	tick = time.Second

	// The repository is checked more often while it fails.
	checkEvery, recheckEvery = 5 * time.Minute, 5 * time.Second
	checkTimeout             = 2 * time.Minute

	// failoverGrace is how long after an error a failover may still turn out to be its cause.
	failoverGrace = 5 * time.Second

	// stopTimeout is how long a stalled task keeps its claim while it stops.
	stopTimeout = 10 * time.Second
)

// Journal records an event.
type Journal func(kind string, epoch cluster.Epoch, message string, data any)

// runner is the daemon of one manager. No failover depends on it.
type runner struct {
	host    *node.Host
	self    string
	reg     *registry.Client
	peers   *api.Client
	pg      *pgrepl.Server
	journal Journal
	version pgbackrest.Version

	stalledAfter func(backups.Task) time.Duration

	seen    atomic.Pointer[sight]
	problem atomic.Value  // why this node cannot use the repository, or ""
	foreign atomic.Uint32 // a timeline that somebody else has archived, or 0
	running sync.Map      // the tasks that run in this process
	tasks   sync.WaitGroup
	wake    chan struct{} // wakes the archiver

	earlier sight // the heartbeats that updateState compares with; only round uses it

	lastCommit string  // at the last switch of the WAL segment; only the task WAL uses these
	switchedAt wal.LSN // zero: no switch in this process
}

// sight is what the runner has read last.
type sight struct {
	at    time.Time
	view  cluster.View
	state backups.State
}

// Run runs the backup-runner of a member until ctx ends.
func Run(ctx context.Context, host *node.Host, reg *registry.Client, journal Journal) error {
	pg, err := host.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	if err := pg.RemoveScratch(drillDir(host)); err != nil {
		return err
	}
	if host.Config.Backup == nil {
		_ = wait.Retry(ctx, 10*time.Second, func() error { return pg.Backups.ReleaseWAL(ctx) }) // fails only when ctx ends
		pg.Close()
		<-ctx.Done()
		return nil
	}
	peers, err := host.Peers()
	if err != nil {
		return err
	}

	r := &runner{host: host, self: host.Record.Node.Name, reg: reg, peers: peers, pg: pg, journal: journal, wake: make(chan struct{}, 1),
		stalledAfter: backups.Task.StalledAfter}
	r.seen.Store(&sight{})
	r.problem.Store("")
	defer r.tasks.Wait()
	r.tasks.Go(func() { r.watchRepository(ctx) })
	r.tasks.Go(func() { (&archiver{runner: r}).run(ctx) })
	for last := ""; wait.Sleep(ctx, tick) == nil; {
		if problem := errorText(r.round(ctx)); problem != last && ctx.Err() == nil {
			host.Log.Info("backup-runner's access to Consul has changed", "error", problem)
			last = problem
		}
	}
	return nil
}

// round reports on this node, and starts the tasks that are due here.
func (r *runner) round(ctx context.Context) error {
	view, err := r.reg.Store.View(ctx)
	if err = cmp.Or(err, node.CheckSameCluster(r.host.Record, view)); err != nil {
		return err
	}
	now, status := time.Now(), r.status(ctx)
	var claimed []backups.Task
	state, err := r.updateState(ctx, now, func(s *backups.State) {
		s.Note(r.self, status, view, now)
		claimed = nil
		for _, t := range backups.Tasks() {
			if _, runs := r.running.Load(t); !runs && s.Claim(t, r.self, view, now) {
				claimed = append(claimed, t)
			}
		}
	})
	if err != nil {
		return err
	}
	r.seen.Store(&sight{now, view, state})
	wait.Wake(r.wake)
	for _, t := range claimed {
		r.running.Store(t, true)
		r.tasks.Go(func() {
			defer r.running.Delete(t)
			r.runTask(ctx, t, view, state.Runs[t])
		})
	}
	return nil
}

// updateState changes the shared state. Every SilentAfter, it first ends the heartbeats that a dead
// node has left with a date in the future.
func (r *runner) updateState(ctx context.Context, now time.Time, change func(*backups.State)) (backups.State, error) {
	compares := now.Sub(r.earlier.at) >= backups.SilentAfter
	state, err := r.reg.Backups.Update(ctx, func(s *backups.State) {
		if compares {
			s.EndSilent(r.earlier.state, now)
		}
		change(s)
	})
	if err == nil && compares {
		r.earlier = sight{at: time.Now(), state: state} // not now: Consul may have answered late
	}
	return state, err
}

func (r *runner) status(ctx context.Context) backups.Node {
	ctx, cancel := context.WithTimeout(ctx, tick)
	defer cancel()
	files, err := r.host.Files()
	n := backups.Node{Problem: r.problem.Load().(string), Version: r.version.Get(ctx) + ", session " + pgbackrest.SessionVersion,
		Foreign: wal.Timeline(r.foreign.Load()), IsCurrent: err == nil && files.KeepsUp() && r.pg.Monitor.Observe(ctx).Streaming()}
	n.UnknownOwners = files.UnknownOwners
	if conf := r.host.Config.Backup; conf != nil {
		n.Repository, n.KeepDays = strings.TrimRight(conf.Repository, "/"), conf.KeepDays
	}
	roots, err := r.observeRoots(ctx, files)
	n.Roots, n.IsCurrent = roots.Checksum(), n.IsCurrent && err == nil && roots.AreSynced()
	return n
}

// observeRoots returns what understudy.yaml lists now, and what this node's daemons sync.
func (r *runner) observeRoots(ctx context.Context, files cluster.FilesReport) (backups.Roots, error) {
	roots := backups.Roots{Folders: map[string][]string{}, Synced: files.Folders}
	host, err := withCurrentRoots(r.host)
	if err != nil {
		return roots, err
	}
	for _, f := range host.Config.Files {
		roots.Folders[string(host.Layout.FilePath(f.Path))] = f.Ignore
	}
	for _, p := range host.Config.Etc {
		roots.Paths = append(roots.Paths, p.Path)
	}
	if len(roots.Paths) == 0 {
		return roots, nil
	}
	report, err := r.peers.Report(ctx, r.seen.Load().view.WithCurrentKey(host.Record.Node))
	roots.Config = report.Config
	return roots, err
}

// errInterrupted ends a run without a result, so that the task stays due.
var errInterrupted = errors.New("interrupted by a failover, a restore or the loss of Consul")

// runTask runs a task that this node has claimed, and records the result.
func (r *runner) runTask(ctx context.Context, t backups.Task, view cluster.View, claim backups.Run) {
	var progress atomic.Value
	progress.Store("")
	work, stop := context.WithCancelCause(ctx)
	var beating, doing sync.WaitGroup
	defer doing.Wait() // this node must not start a task again that still hangs
	beating.Go(func() { stop(r.heartbeat(work, t, view, claim, &progress)) })

	result, err := r.doUntilStalled(work, &doing, t, task{view: view, claim: claim, progress: func(s string) { progress.Store(s) }})
	if err != nil {
		_ = wait.Sleep(work, failoverGrace)
	}
	interrupted := err != nil && work.Err() != nil
	stop(nil)
	beating.Wait()

	end, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*time.Second)
	defer cancel()
	if lost := registry.Retry(end, func() error {
		return r.changeRun(end, t, claim, func(run *backups.Run) {
			if run.Seen, run.Progress = (time.Time{}), ""; !interrupted {
				run.End(claim, result, errorText(err), time.Now())
				if errors.Is(err, errSaved) { // the alarm stays, and the next run keeps to the schedule
					run.Succeeded = claim.Began
				}
			}
		})
	}); lost != nil {
		r.host.Log.Warn("the result is not recorded, so the task will run again", "task", t, "error", lost)
	}
	switch isRare := t == backups.Database || t == backups.Drill; {
	case interrupted:
		r.host.Log.Info("the task will run again", "task", t, "reason", context.Cause(work))
	case err != nil && (isRare || claim.Error == ""):
		r.journal(cluster.EventBackup, view.Elected.Epoch, fmt.Sprintf("the %s failed on %s: %s", t.Noun(), r.self, errorText(err)), nil)
	case err == nil && isRare:
		r.journal(cluster.EventBackup, view.Elected.Epoch, fmt.Sprintf("the %s succeeded on %s: %s", t.Noun(), r.self, result), nil)
	}
}

// doUntilStalled runs a task, and makes it fail if it stops calling progress. A task on a hanging
// repository would otherwise keep its claim, and no later one would run. A task that waits in a
// system call cannot stop, so it may outlast this call. It then starts no further program.
func (r *runner) doUntilStalled(ctx context.Context, doing *sync.WaitGroup, kind backups.Task, t task) (string, error) {
	limit, show := r.stalledAfter(kind), t.progress
	work, stop := context.WithCancel(ctx)
	defer stop()
	type outcome struct {
		result string
		err    error
	}
	ended := make(chan outcome, 1)
	waiting, giveUp := context.WithCancel(context.WithoutCancel(ctx))
	defer giveUp()
	timer := time.AfterFunc(limit, func() { stop(); time.AfterFunc(stopTimeout, giveUp) })
	defer timer.Stop()
	t.progress = func(s string) { timer.Reset(limit); show(s) }

	doing.Go(func() {
		result, err := r.do(work, kind, t)
		ended <- outcome{result, err}
	})
	select {
	case <-waiting.Done():
		return "", fmt.Errorf("it made no progress for %s, and still waits; check the mounts of the folders and of the repository", limit)
	case o := <-ended:
		if o.err != nil && work.Err() != nil && ctx.Err() == nil {
			return "", fmt.Errorf("it made no progress for %s, and was stopped; check the repository and its mount: %w", limit, o.err)
		}
		return o.result, o.err
	}
}

// heartbeat keeps the claim of a run alive. It returns when the run must stop, which is before
// another node may take the task.
func (r *runner) heartbeat(ctx context.Context, t backups.Task, began cluster.View, claim backups.Run, progress *atomic.Value) error {
	for beat := claim.Seen; wait.Sleep(ctx, tick) == nil; {
		now, seen := time.Now(), r.seen.Load()
		if now.Sub(beat) > backups.SilentAfter/2 || seen.view.Elected.Epoch != began.Elected.Epoch || !t.MayRunDuring(seen.view.Restore()) {
			return errInterrupted
		}
		if t == backups.Files && began.Restore() != nil && seen.view.Restore() == nil {
			return errInterrupted // the application starts again, so the backup must not count as Quiet
		}
		try, cancel := context.WithTimeout(ctx, backups.HeartbeatEvery)
		if r.changeRun(try, t, claim, func(run *backups.Run) { run.Seen, run.Progress = now, progress.Load().(string) }) == nil {
			beat = now
		}
		cancel()
	}
	return nil
}

// changeRun changes a run, unless another one has replaced it.
func (r *runner) changeRun(ctx context.Context, t backups.Task, claim backups.Run, change func(*backups.Run)) error {
	var isOurs bool
	_, err := r.reg.Backups.Update(ctx, func(s *backups.State) {
		if isOurs = s.Runs[t].Node == r.self && s.Runs[t].Began.Equal(claim.Began); isOurs {
			s.Change(t, change)
		}
	})
	if err == nil && !isOurs {
		return errInterrupted
	}
	return err
}

// watchRepository finds out whether this node could take backups, before it has to.
func (r *runner) watchRepository(ctx context.Context) {
	var next, since time.Time
	var highest wal.Timeline // of the cluster, at the last check
	for ; ctx.Err() == nil; _ = wait.Sleep(ctx, tick/4) {
		seen := r.seen.Load()
		state := seen.state
		// A reverted node takes the cluster's later timelines for foreign, until it learns of them.
		mayBeOwn := r.foreign.Load() != 0 && backups.HighestTimeline(seen.view) != highest
		if state.Since.IsZero() || state.Since.Equal(since) && time.Now().Before(next) && !mayBeOwn {
			continue
		}
		highest = backups.HighestTimeline(seen.view)
		try, cancel := context.WithTimeout(ctx, checkTimeout)
		repo, contents, err := r.open(try)
		if err == nil {
			r.lookForCopy(try, repo, contents)
			if err := r.lookForGap(try, repo, contents, seen); err != nil {
				r.host.Log.Info("the archive was not checked for gaps", "error", err)
			}
		}
		cancel()
		since, next = state.Since, time.Now().Add(checkEvery)
		if r.problem.Store(errorText(err)); err != nil {
			next = time.Now().Add(recheckEvery)
		}
	}
}

// lookForCopy notes whether a copy of this cluster has written to the repository. After an error,
// the former answer stands.
func (r *runner) lookForCopy(ctx context.Context, repo *Repository, contents Contents) {
	switch foreign, err := repo.foreignTimelines(ctx, contents.Database, r.reg); {
	case err != nil:
		r.host.Log.Info("the timelines in the archive were not checked", "error", err)
	case len(foreign) > 0:
		r.foreign.Store(uint32(foreign[0]))
	default:
		r.foreign.Store(0)
	}
}

// lookForGap makes a backup of the database due if no restore can reach the end of the archive.
// Only the node that would take that backup looks. seen must be older than contents.
func (r *runner) lookForGap(ctx context.Context, repo *Repository, contents Contents, seen *sight) error {
	if seen.state.Worker(backups.Database, seen.view, time.Now()) != r.self {
		return nil
	}
	gap, err := r.describeGap(ctx, repo, contents.Database, seen)
	if gap == "" {
		return err
	}
	var isNew bool
	_, err = r.reg.Backups.Update(ctx, func(s *backups.State) { isNew = s.NoteGap(seen.state, time.Now()) })
	if isNew && err == nil {
		r.journal(cluster.EventBackup, seen.view.Elected.Epoch, gap+"; later times need a new backup of the database", nil)
	}
	return err
}

// describeGap says why no restore can reach the end of the archive, or returns "".
func (r *runner) describeGap(ctx context.Context, repo *Repository, info pgbackrest.Info, seen *sight) (_ string, err error) {
	branch := backups.Branch{Timeline: seen.view.Leader.Timeline}
	if branch.History, err = r.pg.Data.History(ctx, branch.Timeline); err != nil {
		return "", err
	}
	if !slices.ContainsFunc(info.Backups, func(b backups.BaseBackup) bool { return branch.History.Contains(branch.Timeline, b.Stop) }) {
		return fmt.Sprintf("no backup leads to timeline %d", branch.Timeline), nil
	}
	if info.SegmentSize == 0 {
		return "", nil
	}
	archive, err := repo.Database.Segments(ctx, info, info.SegmentSize)
	if err != nil {
		return "", err
	}
	if lost, found := branch.LostSegment(info.Backups, archive, seen.state.Archive.End, info.SegmentSize); found {
		return "the archive lacks WAL segment " + lost.Name(), nil
	}
	return "", nil
}

// open opens the repository and lists it. If another cluster has taken it over, open turns this
// cluster's backups off. It also fails if the daemon needs a restart.
func (r *runner) open(ctx context.Context) (*Repository, Contents, error) {
	repo, err := Open(r.host)
	if err != nil {
		return nil, Contents{}, cmp.Or(r.checkSection(), err)
	}
	contents, err := repo.List(ctx)
	seen := r.seen.Load()
	if owner, at := contents.owner(); err == nil && owner != r.host.Record.Info.ID && at.After(seen.state.Since) {
		err = errors.New(backups.DescribeTakeOver(owner))
		if _, failed := r.reg.Backups.Update(ctx, func(s *backups.State) { s.Since, s.TakenOverBy = time.Time{}, owner }); failed == nil {
			r.journal(cluster.EventBackup, seen.view.Elected.Epoch, err.Error(), nil)
		}
	}
	return repo, contents, cmp.Or(r.checkSection(), err)
}

// checkSection fails if the section backup has changed since the daemon started. Commands read the
// new section, so they would look for this daemon's backups in the wrong place. An invalid file
// passes: no command works with it, and the daemon could not start again.
func (r *runner) checkSection() error {
	now, err := config.LoadFor(r.host.Layout.Root, r.host.Record.Node.PostgresVer)
	if err == nil && (now.Backup == nil || *now.Backup != *r.host.Config.Backup) {
		return fmt.Errorf("the section backup of understudy.yaml has changed; restart understudy-backup-runner on %s", r.self)
	}
	return nil
}

// errorText returns an error as one short line for Consul, or "".
func errorText(err error) string {
	if err == nil {
		return ""
	}
	return fmt.Sprintf("%.500s", cluster.OneLine(err.Error()))
}

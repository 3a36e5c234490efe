package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
)

// In a cluster, the record cluster.Restore moves through three steps:
//
//  1. RestoreStopping: no node runs the application. The restore can still be canceled.
//  2. RestoreDatabase: Info.Restored makes every present database ineligible, for good. The cluster
//     is paused, so that this node can replace its data directory.
//  3. RestoreFiles: this node is elected. The standbys clone it, and the files follow.
//
// If this node dies, the application stays stopped until a restore ends, here or on another node.

const (
	poll        = 100 * time.Millisecond
	askTimeout  = 2 * time.Second
	stopTimeout = 30 * time.Second

	// backUpTimeout limits the wait for a task. A task whose repository hangs never ends.
	backUpTimeout = 5 * time.Minute
)

// ErrElsewhere means that another manager has begun a restore, and still answers.
var ErrElsewhere = errors.New("another restore is under way")

func (j *job) self() string { return j.Record.Node.Name }

func (j *job) inCluster(skipStandbys bool) []step {
	steps := slices.Concat([]step{
		{"archive the latest commits", j.archiveWAL},
		{"fetch the kept versions", j.prepareVersions},
	}, j.prepare(), []step{
		{stepStop, j.stopApplication},
		{"back up the present state", func(ctx context.Context) error { return cmp.Or(j.backUpPresent(ctx), j.prepareFiles(ctx)) }},
		{stepDatabase, j.switchDatabase},
		{"make " + j.self() + " active", j.becomeActive},
		{stepFiles, j.switchFiles},
		{stepReload, j.reloadUnits},
	})
	if !skipStandbys {
		steps = append(steps, step{"let the standbys follow", j.waitForStandbys})
	}
	return append(steps, step{"start the application", j.finish})
}

// checkCluster refuses a restore that cannot begin or continue. It may replace the restore of a
// node that does not answer.
func (j *job) checkCluster(ctx context.Context) error {
	view, err := j.view(ctx)
	if err != nil {
		return err
	}
	other := view.Restore()
	isOurs := other != nil && other.Node == j.self()
	switch {
	case other == nil && view.Info.Restored == j.Timeline && slices.Contains(j.Done, stepFiles):
		return nil // only the last step is left
	case !isOurs && j.HasStopped():
		return errors.Join(errors.New("the restore of this node was canceled or replaced by another one, so there is nothing to continue. "+
			"Look at 'understudy cluster events' before you begin a new one with --at: it would lose the writes since then"), j.discard())
	case isOurs && other.Timeline == j.Timeline && j.Timeline > 0:
		return nil // past the point of no return
	case j.Timeline > 0 && backups.HighestTimeline(view) >= j.Timeline:
		return errors.Join(errors.New("another restore has made the prepared database useless; begin again with --at"), j.discard())
	case view.Info.Paused != nil:
		return errors.New("the cluster is paused; run 'understudy cluster resume' first")
	case view.Options(j.self()).Bool("no_failover"):
		return fmt.Errorf("%s has no_failover set, and a restore makes its node active; run the command on another manager", j.self())
	case other != nil && !isOurs:
		if _, ok := j.report(ctx, view.Nodes[other.Node]); ok {
			return fmt.Errorf("%w: %s; if that was interrupted, continue there with 'understudy restore --yes'", ErrElsewhere, other)
		}
	}
	if own, _ := j.report(ctx, j.Record.Node); own.State == cluster.Rejoining && view.Leader.Held {
		return fmt.Errorf("%s is copying the database of %s; wait for that, or restore on another manager", j.self(), view.Leader.Node)
	}
	return j.checkFolders(ctx)
}

// checkFolders refuses a restore whose files file-sync would not take. The folders may lack files.
// After a boot, file-sync gets a moment for its first report.
func (j *job) checkFolders(ctx context.Context) error {
	if len(j.Config.Files) == 0 {
		return nil
	}
	for _, f := range j.Config.Files {
		id, _ := folders.ID(j.Layout.Root, f.Path) // file-sync would not run with a bad path
		if marker := filepath.Join(f.Path, folders.Marker(id)); !exists(marker) {
			return fmt.Errorf("the folder %s on %s lacks its marker. If its file system is not mounted, mount it. If the folder is lost, run: "+
				"%s && understudy install-permissions && systemctl restart understudy-file-sync",
				f.Path, j.self(), folders.MarkerCommand(marker))
		}
	}
	var report cluster.FilesReport
	if err := wait.RetryIf(ctx, poll, config.StaleAfter, func(error) bool { return true }, func() (err error) {
		report, err = j.Files()
		return err
	}); err != nil {
		return fmt.Errorf("a restore needs file-sync: %w; start understudy-file-sync on %s", err, j.self())
	}
	if report.Broken {
		return fmt.Errorf("a folder fails on %s; fix it, or restore on another manager: %s", j.self(), report.Problem)
	}
	if report.Unreadable { // SupersedeFiles would fail, after the database was replaced
		return fmt.Errorf("file-sync cannot read every file on %s; repair, remove or ignore such files first: %s",
			j.self(), report.Problem)
	}
	return nil
}

func (h *Host) report(ctx context.Context, n cluster.Node) (cluster.Report, bool) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	r, err := h.Peers.Report(ctx, n)
	return r, err == nil
}

// archiveWAL archives the latest commits, or warns. A restore must work when nothing else does.
func (h *Host) archiveWAL(ctx context.Context) error {
	if err := h.runTask(ctx, backups.WAL, backUpTimeout); err != nil && ctx.Err() == nil {
		h.warnf("%v", err)
	}
	return ctx.Err()
}

// backUpPresent saves what an undo of this restore needs, if the cluster can.
func (j *job) backUpPresent(ctx context.Context) error {
	errs := []error{j.runTask(ctx, backups.Files, backUpTimeout), j.runTask(ctx, backups.WAL, backUpTimeout)}
	if errors.Join(errs...) == nil {
		j.UndoAt, errs[0] = j.lastFilesBackup(ctx)
	}
	if errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil }); len(errs) > 0 && ctx.Err() == nil {
		for _, err := range errs {
			j.warnf("%s", cluster.OneLine(err.Error()))
		}
		j.warnf("the backups may lack the present state, so another restore cannot undo this one. "+
			"Keep %s and %s", j.kept().Database, j.kept().Files)
		j.warnf("if another node was active last, the latest commits may end up only in its " +
			"DATADIR.old-TIME. Move that directory elsewhere if you need them, or later clones delete it")
	}
	return ctx.Err()
}

// lastFilesBackup returns the consistent point that the last good run of the task Files has made.
func (h *Host) lastFilesBackup(ctx context.Context) (time.Time, error) {
	state, err := registry.RetryRead(ctx, h.Registry.Backups.Get)
	if err != nil {
		return time.Time{}, err
	}
	repo, err := backup.Open(h.Host)
	if err != nil {
		return time.Time{}, err
	}
	all, err := repo.Files.List(ctx)
	_, made := backups.Around(all, state.Runs[backups.Files].Succeeded)
	if err == nil && made.ID == "" {
		err = errors.New("the repository does not list the new backup of the files")
	}
	return made.At, err
}

// runTask has a node run a task, and waits for at most limit.
func (h *Host) runTask(ctx context.Context, t backups.Task, limit time.Duration) error {
	view, err := h.view(ctx)
	if err != nil {
		return err
	}
	if _, ok := view.Active(); !ok || !t.MayRunDuring(view.Restore()) {
		return fmt.Errorf("skipping the %s, because no node is active or a restore is under way", t.Noun())
	}
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	run, err := backup.RunNow(limited, h.Registry, t, h.Show.Tick)
	if err != nil && limited.Err() != nil {
		return fmt.Errorf("the %s has not ended within %s; check the repository on %s", t.Noun(), limit, cmp.Or(run.Node, "the managers"))
	}
	return err
}

// advance moves the cluster's record of this restore to a step.
func (j *job) advance(ctx context.Context, to cluster.RestoreStep) error {
	return j.update(ctx, j.Timeline, func(r *cluster.Restore) (*cluster.Restore, error) {
		if r == nil || r.Node != j.self() {
			return nil, errors.New("the restore was canceled or replaced by another one")
		}
		r.Step, r.Timeline = to, j.Timeline
		return r, nil
	})
}

func (h *Host) update(ctx context.Context, restored wal.Timeline, change func(*cluster.Restore) (*cluster.Restore, error)) error {
	return registry.Retry(ctx, func() error { return h.Registry.Store.UpdateRestore(ctx, restored, change) })
}

func (j *job) stopApplication(ctx context.Context) error {
	if err := j.checkCluster(ctx); err != nil { // the preparation may have taken hours
		return err
	}
	record := cluster.Restore{Node: j.self(), To: j.At, Began: j.Began}
	if err := j.update(ctx, 0, func(earlier *cluster.Restore) (*cluster.Restore, error) {
		if record.Step = cluster.RestoreStopping; earlier != nil {
			record.Step = earlier.Step // that restore may have changed data
		}
		return &record, nil
	}); err != nil {
		return err
	}
	if err := j.AddEvent(ctx, record.String()); err != nil {
		return err
	}

	// systemd limits how long a unit may take to stop.
	if err := j.waitForMembers(ctx, backups.DescribeRunningUnit); err != nil {
		return err
	}
	j.waitForJobs(ctx)
	if err := j.stopUnits(ctx); err != nil {
		return err
	}
	if view, err := j.view(ctx); err == nil && view.Leader.Held && view.Leader.Node != j.self() {
		j.waitForFiles(ctx, view.Nodes[view.Leader.Node], j.self())
	}
	return nil
}

// waitForJobs waits until the active node has stopped its jobs. Without an open queue, their leases
// end by themselves.
func (j *job) waitForJobs(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	_ = wait.Until(ctx, poll, func() (bool, error) {
		view, err := j.view(ctx)
		active, ok := view.Active()
		if err != nil || !ok {
			return true, nil
		}
		all, err := j.Peers.JobSummaries(ctx, active)
		return !slices.ContainsFunc(all, func(s cluster.JobSummary) bool { return s.Running > 0 }), err
	})
}

// waitForMembers waits until lacks returns "" for every member that answers.
func (j *job) waitForMembers(ctx context.Context, lacks func(cluster.Report) string) error {
	var last string
	err := wait.Until(ctx, 5*poll, func() (bool, error) {
		view, err := j.view(ctx)
		for _, name := range slices.Sorted(maps.Keys(view.Nodes)) {
			if r, ok := j.report(ctx, view.Nodes[name]); ok && lacks(r) != "" {
				last = name + " " + lacks(r)
				j.Show.Tick(last)
				return false, nil
			}
		}
		return ctx.Err() == nil, err
	})
	if err != nil && last != "" {
		err = fmt.Errorf("%w: %s", err, last)
	}
	return err
}

// waitForFiles gives a node some time to get the files of another one.
func (j *job) waitForFiles(ctx context.Context, from cluster.Node, to string) {
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	if err := j.Peers.WaitFiles(ctx, from, cluster.FilesWait{Count: 1, Nodes: []string{to}}); err != nil {
		j.warnf("%s does not have all files of %s yet: %v", to, from.Name, err)
	}
}

func (j *job) finish(ctx context.Context) error {
	if err := j.update(ctx, 0, func(r *cluster.Restore) (*cluster.Restore, error) {
		if r != nil && r.Node != j.self() {
			return nil, errors.New("the restore was replaced by another one")
		}
		return nil, nil
	}); err != nil {
		return err
	}
	if view, err := j.view(ctx); err == nil && view.Maintenance() != nil {
		j.warnf("%s, so the restore does not start those units; run 'understudy cluster maintenance off'", view.Maintenance())
	}
	if _, err := backup.Request(ctx, j.Registry, backups.Files, backups.Database); err != nil {
		j.warnf("%v", err)
	}
	return j.AddEvent(ctx, "the state of "+j.At.UTC().Format("2006-01-02 15:04:05 MST")+" is restored")
}

// Cancel gives up a restore that has changed no data yet, and lets the application start again.
func (h *Host) Cancel(ctx context.Context) error {
	unlock, err := h.lock()
	if err != nil {
		return err
	}
	defer unlock()
	const tooLate = "the restore has begun to replace the data, so it cannot be canceled. Finish it with '%s'; the former state is kept"
	if p, _ := h.Unfinished(); p != nil && h.Registry == nil && h.IsStopped(ctx) {
		return fmt.Errorf(tooLate, p.Command())
	}
	if h.Registry != nil {
		stopped := false
		if err := h.update(ctx, 0, func(r *cluster.Restore) (*cluster.Restore, error) {
			if stopped = stopped || r != nil; r != nil && r.Step != cluster.RestoreStopping {
				return nil, fmt.Errorf(tooLate, "understudy restore --yes")
			}
			return nil, nil
		}); err != nil {
			return err
		}
		if stopped {
			err = h.AddEvent(ctx, "the restore is canceled")
		}
	}
	return errors.Join(err, h.discard())
}

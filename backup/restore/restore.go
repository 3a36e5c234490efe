// Package restore takes a cluster or a single host back to an earlier state. It runs in the
// operator's command, as root.
//
// A restore is a list of idempotent steps. It first prepares the database and the files beside the
// present ones, so that bad input changes nothing. It saves its progress after each step.
//
//	restore.go   the steps that all restores share, and those of a host without a cluster
//	progress.go  runs the steps, and saves which are done
//	cluster.go   the steps in a cluster; switch.go has those that replace its data
//	source.go    reads the repository; snapshot.go reads and writes a snapshot
//	fetch.go     copies files into the stage, from backups, versions and folders
//	config.go    finds the revisions of the paths under config:
//	files.go     stages and installs files; room.go checks that they fit
//	units.go     stops the application, and reloads its configuration
//	extract.go   restores into a directory
package restore

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// Display shows an operator how a restore is going.
type Display interface {
	Step(name string, done bool, err error)
	Note(line string)
	Tick(progress string) // called often; may be dropped
}

// Host is the host on which a restore runs.
type Host struct {
	*node.Host
	Registry *registry.Client // nil unless it is a member
	Peers    *api.Client
	Show     Display
	AddEvent func(ctx context.Context, message string) error // adds an event to the cluster's history

	SkipDamaged bool // continue without the files whose backup is damaged
}

func (h *Host) warnf(format string, args ...any) {
	h.Show.Note("warning: " + fmt.Sprintf(format, args...))
}

func (h *Host) view(ctx context.Context) (cluster.View, error) {
	view, err := registry.RetryRead(ctx, h.Registry.Store.View)
	return view, cmp.Or(err, node.CheckSameCluster(h.Record, view))
}

// postgres also works on a host that has no name and no address yet.
func (h *Host) postgres() (*pgrepl.Server, error) {
	named := *h.Host
	n := &named.Record.Node
	n.Name, n.Address = cmp.Or(n.Name, "restore"), cmp.Or(n.Address, "127.0.0.1")
	return named.Postgres()
}

func (h *Host) walk() ([]cluster.FileVersion, error) {
	roots, err := backup.RootsOf(h.Host)
	if err != nil {
		return nil, err
	}
	return roots.Walk()
}

// changes returns what turns this host's files into the wanted ones. It leaves out ignored files,
// and those outside this host's roots. It removes no file outside the saved roots, none that was
// ignored at the restored time, and none in a folder that was written by spareUntil.
func (h *Host) changes(wanted []cluster.FileVersion, ignored []backups.Ignored, spareUntil time.Time, saved []cluster.FilePath) (backups.Changes, error) {
	roots, err := backup.RootsOf(h.Host)
	if err = cmp.Or(err, roots.CheckNoLinksAbove()); err != nil {
		return backups.Changes{}, err
	}
	wanted = roots.Of(roots.WithoutLinkedRoots(wanted))
	now, err := roots.Walk()
	changes := backups.Diff(now, wanted).SparingUnsaved(wanted, saved).Sparing(wanted, backup.MatchIgnored(ignored))
	changes = changes.Sparing(wanted, h.temporaryConfig(wanted))
	return changes.SparingOlder(wanted, h.folders(), spareUntil), err
}

// WarnOfUnlisted names files that a restore will leave out.
func (h *Host) WarnOfUnlisted(wanted []cluster.FileVersion) {
	roots, _ := backup.RootsOf(h.Host) // changes reports the error
	if left := roots.Outside(wanted); len(left) > 0 {
		h.warnf("this host's understudy.yaml does not list %s, such as %q; they will be left out",
			cluster.Plural(len(left), "file"), left[0].Path)
	}
}

// WarnOfUnsaved names each root that the files of a backup or a snapshot lack.
func (h *Host) WarnOfUnsaved(saved []cluster.FileVersion) {
	roots, _ := backup.RootsOf(h.Host) // changes reports the error
	for _, root := range roots.MissingFrom(roots.WithoutLinkedRoots(saved)) {
		h.warnf("the backup lacks %s, which this host's understudy.yaml lists, or has a link in its place; "+
			"its files may not match the restored database", root)
	}
}

// IsStopped reports whether a restore may have stopped the application, or changed data.
func (h *Host) IsStopped(ctx context.Context) bool {
	if h.Registry != nil {
		view, err := h.view(context.WithoutCancel(ctx))
		return err != nil || view.Restore() != nil
	}
	p, _ := h.Unfinished()
	return p != nil && h.CheckSameCluster(*p) == nil && (p.HasStopped() || p.IsTearingDown() || p.Inherited)
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}

// prepare returns the steps that change nothing.
func (j *job) prepare() []step {
	return []step{{stepPrepare, j.prepareDatabase}, {stepFetch, j.prepareFiles}}
}

func (j *job) prepareDatabase(ctx context.Context) error {
	from, err := j.open(ctx)
	if err != nil {
		return err
	}
	if p, ok := from.(*past); ok {
		p.warnOfDiscarded() // the archive may have got a new timeline since the plan
		highest := p.point.Highest
		if j.Registry != nil {
			view, err := j.view(ctx)
			highest = max(highest, backups.HighestTimeline(view))
			if err := cmp.Or(err, backups.CheckSkip(int64(highest-p.point.Highest))); err != nil {
				return err
			}
		}
		j.Timeline = backups.TimelineForRestore(highest)
	}
	if err := from.database(ctx, j.pg, j.preparedDir(), j.Timeline); err != nil {
		return errors.Join(err, j.pg.RemoveScratch(j.preparedDir()))
	}
	return nil
}

// prepareVersions stages the versions that the restore needs, because the standbys may prune them
// while the database is being restored. It only warns of an error: prepareFiles chooses again.
func (j *job) prepareVersions(ctx context.Context) error {
	if len(j.Config.Files) == 0 || slices.Contains(j.Done, stepFetch) { // an older build lacks this step
		return nil
	}
	from, _, changes, err := j.choose(ctx)
	if err == nil {
		_, err = j.fill(ctx, j.stage(), from, onlyVersions(changes.Write))
	}
	if err != nil && ctx.Err() == nil {
		j.warnf("%s; a later step tries again", cluster.OneLine(err.Error()))
	}
	return ctx.Err()
}

// choose returns the files to restore, and what turns this host's files into those.
func (j *job) choose(ctx context.Context) (from source, wanted []cluster.FileVersion, changes backups.Changes, err error) {
	if from, err = j.open(ctx); err == nil {
		wanted, err = from.files(ctx)
	}
	if err != nil {
		return nil, nil, changes, err
	}
	j.Ignored = from.ignored()
	if p, ok := from.(*past); ok {
		j.SpareUntil, j.Saved = p.spareUntil(), p.saved()
	}
	changes, err = j.changes(wanted, j.Ignored, j.SpareUntil, j.Saved)
	return from, wanted, changes, err
}

// prepareFiles chooses the files, and stages those that differ from this host's. It runs again
// when the application has stopped, and then has little left to fetch.
func (j *job) prepareFiles(ctx context.Context) error {
	from, wanted, changes, err := j.choose(ctx)
	if err != nil {
		return err
	}
	p, isPast := from.(*past)
	if isPast && !j.HasStopped() {
		// The application can still rename a present file. Those are chosen again when it has stopped.
		changes.Write = slices.DeleteFunc(changes.Write, func(f cluster.FileVersion) bool { return f.ID == "" && f.Node == "" })
	}
	if changes, err = j.fetch(ctx, from, changes); err != nil {
		return err
	}
	if err := cmp.Or(j.checkReplaceable(changes.Write), checkKeepable(j.kept().Files, changes)); err != nil {
		return err
	}
	if err := checkRoom(j.Layout.Root, changes, j.stage()); err != nil {
		return err
	}
	if isPast {
		if err := j.listInDoubt(p.listedInDoubt(changes)); err != nil {
			return err
		}
	}
	return statefile.Write(j.wantedFile(), wanted)
}

// listInDoubt writes the list of the files in doubt, and warns if that is new. It can be longer
// than the plan's.
func (j *job) listInDoubt(names []cluster.FilePath) error {
	file := j.kept().InDoubt
	former, _ := os.ReadFile(file) // at worst it warns again
	if err := writeNames(file, names); err != nil || len(names) == 0 {
		return err
	}
	list, err := os.ReadFile(file)
	if !bytes.Equal(list, former) {
		j.warnf("%s may not have existed then, or had other content; see %s", cluster.Plural(len(names), "file"), file)
	}
	return err
}

// fetch stages what the changes need. It returns them without those to the files that it skips.
func (j *job) fetch(ctx context.Context, from source, changes backups.Changes) (backups.Changes, error) {
	skipped, err := j.fill(ctx, j.stage(), from, changes.Without(j.Damaged).Write)
	if err == nil {
		j.Damaged = append(j.Damaged, skipped...)
	}
	return changes.Without(j.Damaged), err
}

func (j *job) replaceDatabase(ctx context.Context) error {
	units, unit := j.Units(), j.Config.Postgres.Unit
	if err := j.pg.Copier.AddToHistory(j.preparedDir(), j.Timeline, backups.RestoredComment(time.Now())); err != nil {
		return err
	}
	if err := j.pg.Copier.Replace(ctx, j.preparedDir(), j.kept().Database, func() error { return units.Stop(ctx, unit) }); err != nil {
		return err
	}
	return units.Start(ctx, unit)
}

// replaceFiles installs the files that prepareFiles has chosen.
func (j *job) replaceFiles(ctx context.Context) error {
	wanted, err := statefile.Read[[]cluster.FileVersion](j.wantedFile())
	if err != nil {
		return err
	}
	changes, err := j.changes(wanted, j.Ignored, j.SpareUntil, j.Saved)
	changes = changes.Without(j.Damaged)
	if err == nil && len(j.stage().lacks(changes.Write)) > 0 { // a file has changed since
		var from source
		if from, err = j.open(ctx); err == nil {
			changes, err = j.fetch(ctx, from, changes)
		}
	}
	if err != nil {
		return err
	}
	return install(j.Layout.Root, changes, j.stage(), j.kept().Files, j.Show.Tick)
}

// onHost returns the steps that replace the data of a host without a cluster.
func (j *job) onHost() []step {
	return []step{
		{stepStop, j.stopUnits},
		{stepDatabase, j.replaceDatabase},
		{stepFiles, j.replaceFiles},
		{stepReload, j.reloadUnits},
	}
}

// Plan is what a restore to a point in time would do.
type Plan struct {
	backup.Point
	Changes backups.Changes
	InDoubt []cluster.FilePath

	// LastArchived is when the archive got its last segment, by the repository's clock. It is set
	// only without a cluster, and may be zero then too.
	LastArchived time.Time
}

// Plan changes nothing. The zero time means the newest backup of files.
func (h *Host) Plan(ctx context.Context, at time.Time) (Plan, error) {
	unlock, err := h.lock()
	if err != nil {
		return Plan{}, err
	}
	defer unlock()
	release := backup.AnnounceReader(ctx, h.Registry, h.Show.Tick)
	defer release()
	work := h.Layout.Restore()
	from, err := h.find(ctx, at, stage(work), h.Registry)
	if err != nil {
		return Plan{}, err
	}
	if id := h.Record.Info.SystemID; h.Registry != nil && id != from.point.Database.SystemID {
		return Plan{}, fmt.Errorf("the repository holds database %s, and this cluster has %s; restore it on a host without a cluster",
			from.point.Database.SystemID, id)
	}
	if err := cmp.Or(from.point.CheckOutsideRestore(), from.point.CheckGap()); err != nil {
		return Plan{}, err
	}
	wanted, err := from.files(ctx)
	if err != nil {
		return Plan{}, err
	}
	if err := from.warnOfCopy(ctx); err != nil {
		return Plan{}, err
	}
	from.warnOfFuture()
	from.warnOfRestore()
	from.warnOfDiscarded()
	from.warnOfHeld(ctx)
	from.warnOfLostVersions()
	from.warnOfRoots(wanted)
	changes, err := h.changes(wanted, from.ignored(), from.spareUntil(), from.saved())
	plan := Plan{Point: from.point, Changes: changes, InDoubt: from.listedInDoubt(changes)}
	if err != nil || h.Registry != nil {
		return plan, err
	}
	spans, err := from.repo.Database.Spans(ctx, plan.Database)
	plan.LastArchived = spans[plan.Branch.Timeline].Last
	return plan, err
}

// ToTime restores the state at p.At, or continues to.
func (h *Host) ToTime(ctx context.Context, p Progress, skipStandbys bool) (Kept, error) {
	j := &job{Host: h, Progress: p, open: func(ctx context.Context) (source, error) { return h.find(ctx, p.At, h.stage(), h.Registry) }}
	if h.Registry == nil {
		return j.run(ctx, append(j.prepare(), j.onHost()...))
	}
	j.Cluster = h.Record.Info.ID
	if err := j.checkCluster(ctx); err != nil {
		return Kept{}, err
	}
	release := backup.AnnounceReader(ctx, h.Registry, h.Show.Tick)
	defer release()
	return j.run(ctx, j.inCluster(skipStandbys))
}

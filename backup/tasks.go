package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// task is what one run knows.
type task struct {
	view     cluster.View // when it began
	claim    backups.Run
	progress func(string) // call it only when the task has advanced; see doUntilStalled
}

func (t task) active() cluster.Node { return t.view.Nodes[t.view.Leader.Node] }

// do runs a task, and describes its result.
func (r *runner) do(ctx context.Context, kind backups.Task, t task) (string, error) {
	if kind == backups.WAL {
		err := r.switchWAL(ctx, t) // the former repository is better than none
		return "", cmp.Or(r.checkSection(), err)
	}
	repo, contents, err := r.open(ctx)
	switch {
	case err != nil:
		return "", err
	case kind == backups.Database:
		return r.backUpDatabase(ctx, repo, contents, t)
	case kind == backups.Files:
		return r.backUpFiles(ctx, repo, contents, t)
	}
	return r.drill(ctx, repo, t)
}

// switchWAL returns when the archive has every commit so far. On its schedule it leaves an idle
// database alone, because each switch sends a whole segment to the standbys.
func (r *runner) switchWAL(ctx context.Context, t task) error {
	// While archiving fails, a switch would only use up the WAL that the slots can keep.
	if err := r.waitForArchive(ctx, t, func(a backups.Archive) bool { return a.Problem == "" }); err != nil {
		return err
	}
	// The undo of a restore goes to a time after the application's last commit.
	if t.view.Restore() != nil && t.claim.IsRequested() {
		if err := r.pg.Backups.CommitNothing(ctx); err != nil {
			return err
		}
	}
	mark, err := r.pg.Backups.LastCommit(ctx)
	if err != nil {
		return err
	}
	mark = fmt.Sprint(t.view.Leader.Epoch, mark)
	if mark != r.lastCommit || t.claim.IsRequested() {
		if r.switchedAt, err = r.pg.Backups.SwitchWAL(ctx); err != nil {
			return err
		}
		r.lastCommit = mark
	}
	return r.waitForArchive(ctx, t, func(a backups.Archive) bool {
		return a.End.Timeline == t.view.Leader.Timeline && a.End.LSN >= r.switchedAt
	})
}

// waitForArchive returns when the archive meets a condition. It fails if archiving does.
func (r *runner) waitForArchive(ctx context.Context, t task, isDone func(backups.Archive) bool) error {
	wait.Wake(r.wake)
	var archive backups.Archive
	moved := time.Now()
	return wait.Until(ctx, 100*time.Millisecond, func() (bool, error) {
		state, err := r.reg.Backups.Get(ctx)
		if err != nil {
			return false, nil // the heartbeat ends the run if this lasts
		}
		if state.Archive.End != archive.End {
			moved = time.Now()
			t.progress("")
		}
		switch archive = state.Archive; {
		case archive.Problem != "" && time.Since(moved) > 3*tick: // an older problem may have ended
			return false, errors.New(archive.Problem)
		case time.Since(moved) > pushTimeout:
			return false, errors.New("the repository does not answer")
		}
		return isDone(archive), nil
	})
}

// archiveNow has the active node archive every commit so far.
func (r *runner) archiveNow(ctx context.Context, t task) error {
	const waiting = "waiting for the WAL archive"
	t.progress(waiting)
	defer t.progress("")
	_, err := RunNow(ctx, r.reg, backups.WAL, func(string) { t.progress(waiting) }) // that task has its own limit
	return err
}

func (r *runner) backUpDatabase(ctx context.Context, repo *Repository, contents Contents, t task) (string, error) {
	// The archive must begin before the backup does.
	if err := r.archiveNow(ctx, t); err != nil {
		return "", err
	}
	// That may have revealed a gap. This run covers it, because its backup has not started yet.
	_, _ = r.reg.Backups.Update(ctx, func(s *backups.State) { // or another backup follows
		if s.Archive.Gap.After(t.claim.Began) {
			s.Archive.Gap = t.claim.Began
		}
	})
	var primary *pgbackrest.Primary
	active := t.active()
	// The active node calls this only to end a standby's session, so it continues after an error.
	dataDir, beginErr := r.beginBackup(ctx, active)
	if active.Name != r.self {
		if beginErr != nil {
			return "", fmt.Errorf("ask %s for its data directory: %w", active.Name, beginErr)
		}
		primary = &pgbackrest.Primary{Name: active.Name, DataDir: dataDir}
		closeTunnel, err := r.openTunnel(ctx, repo.user, active, primary)
		if err != nil {
			return "", err
		}
		defer closeTunnel()
	}
	full := backups.NeedsFull(contents.Database.Backups, t.claim, r.seen.Load().state, t.view, time.Now())
	if err := repo.Database.Backup(ctx, full, r.self, primary, t.progress); err != nil {
		return "", err
	}
	if err := r.archiveNow(ctx, t); err != nil { // the backup is useless without
		return "", err
	}
	info, err := repo.Database.Info(ctx)
	if err != nil || len(info.Backups) == 0 {
		return "", cmp.Or(err, errors.New("the repository does not list the new backup"))
	}
	b := info.Backups[len(info.Backups)-1]
	if err := repo.deleteIfUnreadable(ctx, b.ID); err != nil {
		return "", err
	}
	if err := repo.checkUsable(ctx, info, b); err != nil {
		return "", fmt.Errorf("no restore can use backup %s: %w; check the repository, and run 'understudy backup create'", b.ID, err)
	}
	result, damagedOn := fmt.Sprintf("%s, %s stored for %s", b.ID, cluster.FormatBytes(b.Stored), cluster.FormatBytes(b.Size)), ""
	if b.DamagedPages {
		result, damagedOn = result+"; it has DAMAGED pages, see docs/guides/backups.md", r.self
	}
	if _, err := r.reg.Backups.Update(ctx, func(s *backups.State) { s.DamagedOn = damagedOn }); err != nil || b.DamagedPages {
		return result, err // older backups may have the only good copies of those pages
	}
	return result, repo.Database.Expire(ctx)
}

// deleteIfUnreadable fails if pgBackRest cannot read a new base backup. It deletes that backup,
// because a restore would prefer it to the older ones. The kind of error says nothing: the name of
// a database can cause many, and even a crash. So it reads again, in case the storage has failed.
func (r *Repository) deleteIfUnreadable(ctx context.Context, id string) error {
	err := r.Database.CheckManifest(ctx, id)
	if err != nil && wait.Sleep(ctx, 10*time.Second) == nil {
		err = r.Database.CheckManifest(ctx, id)
	}
	if err == nil || ctx.Err() != nil {
		return err
	}
	return errors.Join(fmt.Errorf("no restore can use backup %s. If the name of a database has a line break, "+
		"rename that database. The cause: %w", id, err), r.Database.Delete(ctx, id))
}

// checkUsable fails unless the repository has the history and the WAL of a base backup. The active
// node has archived them, but its mount may lead to another disk than this node's.
func (r *Repository) checkUsable(ctx context.Context, info pgbackrest.Info, b backups.BaseBackup) error {
	branch, _, err := r.Database.Branch(ctx, info, b.Stop.Timeline)
	if err != nil || info.SegmentSize == 0 {
		return err
	}
	archive, err := r.Database.Segments(ctx, info, info.SegmentSize)
	if err == nil && backups.MarkLackingWAL([]backups.BaseBackup{b}, branch, archive)[0].LacksWAL {
		return errors.New("the archive lacks its WAL, so the managers may not see the same repository")
	}
	return err
}

// filesTimeout is how long a node waits for the files that it lacks.
const filesTimeout = 5 * time.Minute

func (r *runner) backUpFiles(ctx context.Context, repo *Repository, contents Contents, t task) (string, error) {
	if err := repo.checkKeyLength(); err != nil {
		return "", err
	}
	position := r.position(ctx)
	// restic records whole seconds.
	b := backups.FileBackup{At: time.Now().Truncate(time.Second).Add(time.Second), Node: r.self,
		Cluster: t.view.Info.ID, Position: position, Users: map[int]string{}, Groups: map[int]string{}}
	if err := wait.Sleep(ctx, time.Until(b.At)); err != nil {
		return "", err
	}
	host, err := withCurrentRoots(r.host)
	if err != nil {
		return "", err
	}
	b.Quiet, b.Revised = t.view.Restore() != nil, r.revised(ctx, b.At, t.active())
	b.Unmerged = r.isUnmerged(ctx, host, t.active()) // before the wait, which then covers what was merged
	if err := r.waitForFiles(ctx, host, t.active()); err != nil {
		return "", err
	}
	roots, err := RootsOf(host)
	if err != nil {
		return "", err
	}
	roots, b.Ignored = roots.WithHostConfig(host), IgnoredBy(host)
	files, err := roots.Walk()
	if err != nil {
		return "", err
	}
	var paths []string
	var regular int // a drill counts only these too
	for _, f := range files {
		b.Users[f.Owner.UID], b.Groups[f.Owner.GID] = f.Owner.User, f.Owner.Group
		if f.Mode.IsRegular() {
			regular++
		}
		if roots.Has(f.Path) {
			paths = append(paths, strings.TrimPrefix(string(f.Path), "/"))
		}
	}
	if err := repo.Files.Backup(ctx, b, r.host.Layout.Root, paths, t.progress); err != nil {
		return "", err
	}
	if _, err := Request(ctx, r.reg, backups.WAL); err != nil { // so that the database reaches that time too
		return "", err
	}
	result := cluster.Plural(regular, "file")
	if err := contents.CheckReadable(); err != nil { // restic cannot tell which data that backup needs
		return result, fmt.Errorf("%w, but none expires, because %w", errSaved, err)
	}
	return result, cmp.Or(r.expireUnlessInUse(ctx, repo, contents, t), checkPathLengths(files))
}

// position returns the end of the local WAL, or zero if the database does not answer.
func (r *runner) position(ctx context.Context) wal.Position {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	return r.pg.Monitor.Observe(ctx).Position
}

// revised dates this node's paths under config:. It is empty if handler-runner does not answer.
func (r *runner) revised(ctx context.Context, at time.Time, active cluster.Node) map[string]time.Time {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	roots, _ := r.observeRoots(ctx, cluster.FilesReport{}) // the backup is usable without
	return roots.Revised(at, active.Name == r.self)
}

// isUnmerged reports whether this node may lack files that only another one has. Those are the last
// files of a former active node. On the active node, they are also the files of a held removal, and
// those that an old copy lacks.
func (r *runner) isUnmerged(ctx context.Context, host *node.Host, active cluster.Node) bool {
	if active.Name == r.self {
		report, _ := host.Files()
		return len(report.Unmerged) > 0 || len(report.Held) > 0 || report.OldCopy != ""
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	report, err := r.peers.Report(ctx, active)
	return err != nil || len(report.Files.Unmerged) > 0
}

// waitForFiles returns when this node has every file that was written so far. It fails if a folder
// is not mounted, because the backup would show it as empty.
func (r *runner) waitForFiles(ctx context.Context, host *node.Host, active cluster.Node) error {
	if report, _ := host.Files(); report.Problem != "" {
		return errors.New(report.Problem)
	}
	ctx, cancel := context.WithTimeout(ctx, filesTimeout)
	defer cancel()
	if active.Name != r.self {
		return r.peers.WaitFiles(ctx, active, cluster.FilesWait{Count: 1, Nodes: []string{r.self}})
	}
	return WaitUntilComplete(ctx, host)
}

// WaitUntilComplete returns when file-sync reports that a member lacks no file. After a boot,
// file-sync gets a moment for its first report.
func WaitUntilComplete(ctx context.Context, h *node.Host) error {
	if len(h.Config.Files) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, filesTimeout)
	defer cancel()
	self := h.Record.Node.Name
	for began := time.Now(); ; {
		report, err := h.Files()
		switch {
		case err != nil:
			err = fmt.Errorf("cannot tell whether the folders are mounted: %w; start understudy-file-sync on %s", err, self)
			if time.Since(began) > config.StaleAfter {
				return err
			}
		case report.Problem != "":
			return errors.New(report.Problem)
		case report.Complete == cluster.Yes:
			return nil
		default:
			err = fmt.Errorf("%s still scans or fetches its folders, so the backup would lack files; see 'understudy files status'", self)
		}
		if wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return err
		}
	}
}

// maxExpired is how many backups of files one run deletes. Their IDs must fit into a command line.
const maxExpired = 5000

// expireFiles deletes the backups of files that are older than all backups of the database, and
// than keep_days. After a take-over, c does not list the backups of the former database.
func (r *Repository) expireFiles(ctx context.Context, c Contents, progress func(string)) error {
	if len(c.Database.Backups) == 0 {
		return nil
	}
	promised := time.Now().AddDate(0, 0, -r.Database.KeepDays)
	oldest := slices.MinFunc([]time.Time{c.Database.Backups[0].Ended, promised}, time.Time.Compare)
	var ids []string
	for _, b := range backups.Expired(c.Files, oldest) {
		ids = append(ids, b.ID)
	}
	if len(ids) == 0 {
		return nil
	}
	return r.Files.Delete(ctx, progress, ids[:min(len(ids), maxExpired)]...)
}

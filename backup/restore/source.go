package restore

import (
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
)

// source is what a restore reads from: the repository or a snapshot.
type source interface {
	// database creates the restored database in dir. It continues on timeline next, if it has WAL.
	database(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) error
	// files lists the files to restore, sorted by path.
	files(ctx context.Context) ([]cluster.FileVersion, error)
	// ignored returns the patterns of the files that the list may lack.
	ignored() []backups.Ignored
	// fetch puts the content of files and links into the stage. After a damagedError, the stage has
	// all the others.
	fetch(ctx context.Context, files []cluster.FileVersion, to stage) error
}

// past is the source for a point in time. The fields of a file tell where it comes from. A version
// has the Node that keeps it. A file of a backup or of a revision has only the ID of that. A file
// that is still in its folder has neither.
type past struct {
	*Host
	repo  *backup.Repository
	point backup.Point
	work  stage

	listed  map[cluster.FilePath][]cluster.FileVersion // the backups that files has read, by ID
	inDoubt []cluster.FilePath                         // as files has found
	unkept  []cluster.FileVersion                      // likewise
	revised []cluster.FilePath                         // the paths under config: that files has taken from a revision
}

// find returns the source for a time. reg is nil if no cluster can say which timelines are its own.
func (h *Host) find(ctx context.Context, at time.Time, work stage, reg *registry.Client) (*past, error) {
	repo, err := backup.Open(h.Host)
	if err != nil {
		return nil, err
	}
	point, err := repo.Find(ctx, at, reg)
	err = cmp.Or(h.checkReadable(point.Contents), err)
	return &past{Host: h, repo: repo, point: point, work: work, listed: map[cluster.FilePath][]cluster.FileVersion{}}, err
}

// checkReadable fails if a backup of files is unreadable. With SkipDamaged it only warns.
func (h *Host) checkReadable(c backup.Contents) error {
	err := c.CheckReadable()
	switch {
	case err == nil:
		return nil
	case !h.SkipDamaged:
		return fmt.Errorf("%w. If the error stays when you repeat the command, add --skip-damaged to restore from the other backups", err)
	}
	h.warnf("files may be missing or too old, because %v", err)
	return nil
}

// warnOfCopy warns if a copy of the cluster has written to the repository.
func (p *past) warnOfCopy(ctx context.Context) error {
	if foreign := p.point.Foreign; len(foreign) > 0 {
		p.warnf("%s", backups.DescribeForeign(foreign[0]))
		p.warnf("the database comes from this cluster, but the files may come from the copy")
		return nil
	}
	two, err := p.repo.TwoHistories(ctx, p.point.Database)
	if two != "" {
		p.warnf("%s", two)
		p.warnf("this restore follows timeline %d. For a time after the copy was booted, "+
			"the database and the files may be the copy's", p.point.Branch.Timeline)
	}
	return err
}

// warnOfFuture warns of the backups of files that a restore ignores for their date. They are the
// newest ones if this host's clock is behind.
func (p *past) warnOfFuture() {
	all := p.point.Files
	if n := len(all) - len(backups.WithoutFuture(all, time.Now())); n > 0 {
		p.warnf("this restore ignores %s of files from the future, up to %s. "+
			"If this host's clock is behind, correct it first, or you lose the newest data",
			cluster.Plural(n, "backup"), all[len(all)-1].At.Local().Format(time.DateTime))
	}
}

// warnOfRestore warns of a time that may lie inside an earlier restore.
func (p *past) warnOfRestore() {
	restored := p.point.Restored
	if !backups.MayBeInsideRestore(p.point.At, restored, p.point.Before) {
		return
	}
	p.warnf("an earlier restore replaced the database at %s, and may still have run at the requested time",
		restored.Local().Format(time.DateTime))
	p.warnf("you get the database from after that restore, but the files may be from before it. " +
		"To undo that restore, use the command that it has printed, or a time before it began")
}

// warnOfDiscarded says which history the restore follows, if there are two.
func (p *past) warnOfDiscarded() {
	for _, d := range p.point.Discarded {
		if warning := d.Warning(p.point.At); warning != "" {
			p.warnf("%s", warning)
		}
	}
}

// warnOfHeld warns of a held removal. The standbys still have those files, but not as versions, so
// only their next backup brings them into a restore.
func (p *past) warnOfHeld(ctx context.Context) {
	if p.Registry == nil {
		return
	}
	view, err := p.view(ctx)
	if err != nil || !view.Leader.Held {
		return
	}
	active, _ := p.report(ctx, view.Nodes[view.Leader.Node])
	for _, folder := range p.folders() {
		if slices.Contains(active.Files.Held, folder) {
			p.warnf("a removal from %[1]s is held, and a restore may miss the removed files that are newer than the last backup. "+
				"First run 'understudy files refuse %[1]s', which brings them all back", folder)
		}
	}
}

// warnOfRoots warns of the roots that only this host has, or only the backups. wanted is the result
// of files. A root may be in it only because a later backup or the present folder has that root.
func (p *past) warnOfRoots(wanted []cluster.FileVersion) {
	p.WarnOfUnlisted(wanted)
	listed := p.listed[cluster.FilePath(p.point.Before.ID)]
	p.WarnOfUnsaved(backups.Under(p.point.Before.RootsIn(listed), listed))
}

func (p *past) database(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) (err error) {
	var state backups.State
	if p.Registry != nil { // first, because recovery may miss the WAL that is archived from now on
		if state, err = registry.RetryRead(ctx, p.Registry.Backups.Get); err != nil {
			return err
		}
	}
	scratch, got, err := p.recover(ctx, pg, dir, next)
	if err != nil {
		return err
	}
	defer scratch.Close()
	if err := p.handleSubscriptions(ctx, scratch, got.Subscriptions); err != nil {
		return err
	}
	if p.Registry != nil && got.LacksRole { // on other hosts, "cluster start" creates them
		if err := scratch.CreateRoles(ctx); err != nil {
			return err
		}
	}
	if p.Registry == nil || !got.OutOfWAL || p.point.IsDiscarded() { // no more of that WAL will come
		return nil
	}
	return p.checkArchived(ctx, state, got)
}

// handleSubscriptions warns that the publishers' slots do not go back. Without a cluster it also
// disables the subscriptions: a test copy would take their changes away from production.
func (p *past) handleSubscriptions(ctx context.Context, scratch *pgrepl.Scratch, names []string) error {
	const guide = `see "If the database uses logical replication" in docs/guides/restore.md`
	for _, name := range names {
		p.warnf("the subscription %s will lack the changes that it has received since that time; %s", cluster.OneLine(name), guide)
	}
	if len(names) == 0 || p.Registry != nil {
		return nil
	}
	p.warnf("all subscriptions come back disabled, because another host may still use their slots")
	return scratch.DisableSubscriptions(ctx)
}

// checkArchived is for a recovery that has run out of WAL. Either nothing was committed between
// its last commit and the requested time, or the archive lacks those commits. state must be from
// before that recovery. It proves nothing if this host has seen less WAL than was archived.
func (p *past) checkArchived(ctx context.Context, state backups.State, got pgrepl.Recovered) error {
	view, err := p.view(ctx)
	if err != nil {
		return err
	}
	known := []time.Time{got.LastCommit, p.point.Base.Ended}
	end, isOnBranch := p.point.Branch.Shared(state.Archive.End)
	isShort := isOnBranch && got.ArchiveEnd < end
	if !isShort {
		known = append(known, state.ArchivedUntil(p.point.Branch, view, time.Now()))
	}
	archived := slices.MaxFunc(known, time.Time.Compare)
	switch until := archived.Local().Format(time.RFC3339Nano); {
	case !archived.Before(p.point.At):
		return nil
	case view.IsUndone(p.point.Branch.Timeline):
		return fmt.Errorf("the archive has only the commits up to %[1]s, and a restore has replaced that database since. "+
			"Any later commits are only in the database that it has kept. To restore without them, use --at %[1]s", until)
	case isShort:
		return fmt.Errorf("the archive has only the commits up to %[1]s, although the cluster has archived more WAL. The repository may be "+
			"an old copy, so check its mount on this host. To restore without the later commits, use --at %[1]s", until)
	default:
		return fmt.Errorf("the archive has only the commits up to %[1]s. Fix the archiving, or go back further with --at %[1]s", until)
	}
}

func (p *past) recover(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) (*pgrepl.Scratch, pgrepl.Recovered, error) {
	scratch, got, err := p.point.RestoreDatabase(ctx, pg, dir, next, p.Show.Tick)
	if err == nil && !got.LastCommit.IsZero() {
		p.Show.Note("the last commit in it is from " + got.LastCommit.Local().Format("2006-01-02 15:04:05.000"))
	}
	if err == nil && got.ByLSN {
		p.warnf("a clock was wrong, so the database ends where the backup of files found it; " +
			"later commits are missing, normally those of one second")
	}
	if err == nil && got.OutOfWAL && p.point.Before.Unarchived {
		p.warnf("the archive ends before the backup of files; later commits are missing, and rows may refer to files that are gone")
	} else if err == nil && got.OutOfWAL {
		p.warnf("the archive ends or has a gap before the next commit; if there were more commits before the requested time, they are missing")
	}
	if err == nil && len(got.HalfDropped) > 0 {
		p.warnf("DROP DATABASE had begun by that time for %s; to get it back, choose an earlier time",
			cluster.OneLine(strings.Join(got.HalfDropped, ", ")))
	}
	if err == nil && len(got.MissingLocales) > 0 {
		p.warnf("this host lacks the locale %s, so PostgreSQL refuses sessions in the databases that use it; "+
			"run 'sudo dpkg-reconfigure locales', and restart PostgreSQL", cluster.OneLine(strings.Join(got.MissingLocales, ", ")))
	}
	return scratch, got, err
}

func (p *past) list(ctx context.Context, b backups.FileBackup) (l backups.Listing, err error) {
	if files, ok := p.listed[cluster.FilePath(b.ID)]; ok {
		return backups.Listing{At: b.At, Files: files}, nil
	}
	l, err = p.repo.ListFiles(ctx, b)
	p.listed[cluster.FilePath(b.ID)] = l.Files
	return l, err
}

func (p *past) files(ctx context.Context) (files []cluster.FileVersion, err error) {
	before, err := p.list(ctx, p.point.Before)
	if err != nil {
		return nil, err
	}
	// A backup that an operator has requested may have run while the application was still stopping.
	if p.point.Before.IsExactAt(p.point.At) && !before.HasChangedMeanwhile() {
		return p.withRevisions(ctx, slices.Clone(before.Files))
	}
	after, err := p.list(ctx, p.point.After)
	if err != nil {
		return nil, err
	}
	if p.point.After.Unmerged {
		after.EndedBy = time.Now() // it may have missed any version
	} else if p.point.After.ID != "" {
		after.EndedBy = backups.EndedBy(p.point.Files, p.point.After, time.Now())
	} else if p.Registry != nil {
		after.At = time.Now()
		if after.Files, err = p.walk(); err != nil {
			return nil, err
		}
	}
	versions, err := p.allVersions(ctx)
	if err != nil {
		return nil, err
	}
	if versions.Reach {
		p.unkept = versions.Unkept(before, after)
	}
	files, p.inDoubt = backups.FilesAt(p.point.At, p.withVanished(ctx, before, versions), after, versions)
	if p.Registry != nil && (p.point.Before.Unmerged || p.point.After.Unmerged) {
		present, err := p.walk()
		if err != nil {
			return nil, err
		}
		var late []cluster.FilePath
		files, late = backups.WithMergedLate(p.point.At, files, present, versions)
		p.inDoubt = slices.Compact(slices.Sorted(slices.Values(append(p.inDoubt, late...))))
	}
	return p.withRevisions(ctx, files)
}

// allVersions returns the versions of the managers and of the stage.
func (p *past) allVersions(ctx context.Context) (backups.Versions, error) {
	all := backups.Versions{Folders: p.folders()}
	if p.Registry == nil {
		return all, nil
	}
	view, err := p.view(ctx)
	if err != nil {
		return all, err
	}
	staged, err := p.work.versions()
	if err != nil {
		return all, err
	}
	events, err := registry.RetryRead(ctx, func(ctx context.Context) ([]cluster.Event, error) { return p.Registry.Events.List(ctx, p.point.At) })
	if err != nil {
		return all, err
	}
	joined := backups.JoinedManagers(view, events)
	all.Kept, all.Reach = append(p.versions(ctx, view), staged...), backups.VersionsReach(view, joined, p.point.At, time.Now())
	if !all.Reach && len(joined) > 0 && len(all.Folders) > 0 && p.point.Before.ID != p.point.After.ID {
		p.warnf("%s joined after that time, so versions of files may be missing. "+
			"A file that came and went between two backups may then be left out; a consistent point avoids that", strings.Join(joined, " and "))
	}
	return all, nil
}

// warnOfLostVersions warns if some versions are known to be missing. Other files may then be
// missing without a trace.
func (p *past) warnOfLostVersions() {
	files := slices.DeleteFunc(slices.Clone(p.unkept), backup.MatchIgnored(append(p.ignored(), backup.IgnoredBy(p.Host.Host))))
	if len(files) > 0 {
		p.warnf("the managers lack the versions of %s, such as %q. So the restore may leave out files "+
			"that were created between two backups; a consistent point avoids that", cluster.Plural(len(files), "file"), files[0].Path)
	}
}

// ignored has the patterns of both backups, because they may have changed at any time between them.
func (p *past) ignored() []backups.Ignored {
	return []backups.Ignored{p.point.Before.Ignored, p.point.After.Ignored}
}

// saved returns the roots that the backup before or a revision covers. Elsewhere, a file that was
// changed after the time looks like a new one. Without a backup before, it returns nil.
func (p *past) saved() []cluster.FilePath {
	before := p.point.Before
	if before.ID == "" {
		return nil
	}
	return append(before.RootsIn(p.listed[cluster.FilePath(before.ID)]), p.revised...)
}

// spareUntil returns the restored time if the result of files may lack files of that time, or else
// zero. Without a cluster the present folders cannot stand in for a later backup, because a fresh
// installation's files would then win over the saved ones.
func (p *past) spareUntil() time.Time {
	if after := p.point.After; p.Registry == nil && (after.ID == "" || after.Unmerged) {
		return p.point.At
	}
	for _, folder := range p.folders() {
		if p.point.After.ID != "" && p.hasSaved(p.point.Before, folder) && !p.hasSaved(p.point.After, folder) {
			return p.point.At
		}
	}
	return time.Time{}
}

// hasSaved reports whether a backup that files has read covers a whole folder.
func (p *past) hasSaved(b backups.FileBackup, folder cluster.FilePath) bool {
	return slices.ContainsFunc(b.RootsIn(p.listed[cluster.FilePath(b.ID)]), func(root cluster.FilePath) bool { return root.Contains(folder) })
}

// withVanished adds the files that the backup before may have missed. The versions may lack
// them even if they reach back, because no standby was online, or none answers.
func (p *past) withVanished(ctx context.Context, before backups.Listing, versions backups.Versions) backups.Listing {
	previous, _ := backups.Around(p.point.Files, before.At.Add(-time.Nanosecond))
	if previous.Cluster != p.point.Before.Cluster || !before.HasChangedMeanwhile() {
		return before
	}
	earlier, err := p.list(ctx, previous)
	if err != nil {
		p.warnf("files that were removed during the backup may be missing, because the previous one cannot be read: %v", err)
		return before
	}
	return backups.WithVanished(before, versions.WithoutKept(earlier), p.folders())
}

// listedInDoubt returns the names in doubt that a restore in place would touch, after those that it
// spares. Last come those that were ignored then: a standby's backup has only its own copy.
func (p *past) listedInDoubt(changes backups.Changes) []cluster.FilePath {
	roots, _ := backup.RootsOf(p.Host.Host) // changes reports the error
	names, wasIgnored := slices.Concat(changes.Stay, p.inDoubt), backup.MatchIgnored(p.ignored())
	for _, f := range changes.Write {
		if _, listed := slices.BinarySearch(p.inDoubt, f.Path); !listed && !f.Mode.IsDir() && wasIgnored(f) {
			names = append(names, f.Path)
		}
	}
	return slices.DeleteFunc(names, func(name cluster.FilePath) bool { return !roots.Covers(name, false) })
}

// writeNames lists names in a file, one in each line. It quotes a name with unusual characters.
// Without names there is no file.
func writeNames(file string, names []cluster.FilePath) error {
	if len(names) == 0 {
		return os.RemoveAll(file)
	}
	var text []byte
	for _, name := range names {
		line := string(name)
		if quoted := strconv.Quote(line); quoted != `"`+line+`"` {
			line = quoted
		}
		text = fmt.Appendln(text, line)
	}
	return os.WriteFile(file, text, 0o600)
}

// folders returns the synced folders, without the paths under config:.
func (h *Host) folders() (all []cluster.FilePath) {
	for _, f := range h.Config.Files {
		all = append(all, h.Layout.FilePath(filepath.Clean(f.Path)))
	}
	return all
}

// versions gathers what file-sync has kept on the managers that answer.
func (p *past) versions(ctx context.Context, view cluster.View) (all []cluster.FileVersion) {
	for _, name := range view.Managers() {
		for _, folder := range p.folders() {
			try, cancel := context.WithTimeout(ctx, time.Minute)
			kept, err := p.Peers.FileVersions(try, view.Nodes[name], folder)
			cancel()
			if all = append(all, sanitizeVersions(name, folder, kept)...); err != nil {
				p.warnf("files that only %s has kept are left out: %v", name, err)
				break
			}
		}
	}
	return all
}

// sanitizeVersions returns the versions that a manager may offer for a folder. A daemon has sent
// them, and root installs them.
func sanitizeVersions(node string, folder cluster.FilePath, offered []cluster.FileVersion) (safe []cluster.FileVersion) {
	for _, v := range offered {
		if path := string(v.Path); path == filepath.Clean(path) && strings.HasPrefix(path+"/", string(folder)+"/") {
			v.Node, v.Mode = node, v.Mode&^(fs.ModeSetuid|fs.ModeSetgid)
			safe = append(safe, v)
		}
	}
	return safe
}

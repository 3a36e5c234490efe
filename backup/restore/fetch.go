package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restic"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/accounts"
	"github.com/understudy-ha/understudy/filesync/tree"
)

func (p *past) fetch(ctx context.Context, files []cluster.FileVersion, to stage) error {
	files, err := p.fetchFromRevisions(files, to)
	if err != nil {
		return err
	}
	if err := to.noteVersions(files); err != nil {
		return err
	}
	var view cluster.View
	var refused error // a version may be pruned by now; fetch the others before they are too
	byBackup := map[cluster.FilePath][]cluster.FileVersion{}
	for _, f := range files {
		switch {
		case f.Node != "" && f.Mode.IsRegular():
			if view.Info == nil {
				view, _ = p.view(ctx) // ReadVersion fails without
			}
			err = to.put(f, func() (io.ReadCloser, error) { return p.Peers.ReadVersion(ctx, view.Nodes[f.Node], f) })
		case f.Node != "", f.ID == "": // the version of a link has its target
			err = to.put(f, func() (io.ReadCloser, error) { return openListed(p.Layout.Root, f) })
		default:
			byBackup[f.ID] = append(byBackup[f.ID], f)
		}
		if errors.As(err, new(*api.Error)) {
			refused, err = cmp.Or(refused, err), nil
		} else if err != nil {
			return err
		}
	}
	if refused != nil {
		return refused
	}
	var damaged damagedError
	for id, files := range byBackup {
		lost, err := p.fetchFromBackup(ctx, string(id), files, to)
		if err != nil {
			return err
		}
		damaged = append(damaged, lost...)
	}
	if len(damaged) > 0 {
		return damaged
	}
	return nil
}

// fetchFromBackup stages the files, except the damaged ones. Without SkipDamaged it stops at the
// first of those, because the search for all can take hours.
func (p *past) fetchFromBackup(ctx context.Context, id string, files []cluster.FileVersion, to stage) (damaged []cluster.FilePath, err error) {
	progress := fmt.Sprintf("%s from backup %s", cluster.Plural(len(files), "file"), id[:8])
	p.Show.Tick(progress)
	all := p.listed[cluster.FilePath(id)]
	if len(all) > 0 && len(files) > len(all)/4 && backup.CheckRoom(string(to), all) == nil {
		_ = p.unpack(ctx, id, nil, files, to) // it may fail for something that is not needed, such as a device
	}
	// restic compares every file with every name. So it gets few names at a time, or none.
	const maxNames = 500
	var paths []cluster.FilePath
	byPath := map[cluster.FilePath]cluster.FileVersion{}
	for _, f := range to.lacks(files) {
		if isTooLong(to.unpackDir(), f.Path) {
			p.warnf("the path that begins with %.200q is too long to unpack, so it counts as damaged", f.Path)
			damaged = append(damaged, f.Path)
			continue
		}
		paths, byPath[f.Path] = append(paths, f.Path), f
	}
	queue := slices.Collect(slices.Chunk(paths, maxNames))
	for len(queue) > 0 && (p.SkipDamaged || len(damaged) == 0) {
		p.Show.Tick(progress)
		names := queue[0]
		queue = queue[1:]
		var batch []cluster.FileVersion
		for _, name := range names {
			batch = append(batch, byPath[name])
		}
		var lost *restic.DamagedError
		if err := p.unpack(ctx, id, names, batch, to); errors.As(err, &lost) {
			damaged, queue = append(damaged, lost.Paths...), slices.Concat(lost.Retry, queue)
			progress = fmt.Sprintf("searching backup %s for damaged files; %d found so far", id[:8], len(damaged))
		} else if err != nil {
			return nil, err
		} else if len(names) > 1 {
			for _, f := range to.lacks(batch) {
				queue = append(queue, []cluster.FilePath{f.Path})
			}
		}
	}
	return damaged, nil
}

// unpack restores paths of a backup, or all of it, and stages the files. It takes nothing from a
// run of restic that fails, because a damaged file can have its full size. It leaves out the files
// that must be unpacked alone.
func (p *past) unpack(ctx context.Context, id string, paths []cluster.FilePath, files []cluster.FileVersion, to stage) error {
	dir := to.unpackDir()
	defer os.RemoveAll(dir)
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := p.repo.Files.Restore(ctx, id, dir, paths); err != nil {
		return err
	}
	// restic preallocates. After a power cut, a file in the stage could have its size but no data.
	if err := syncDisk(string(to)); err != nil {
		return err
	}
	unpacked := files
	if paths == nil {
		unpacked = p.listed[cluster.FilePath(id)]
	}
	mixedUp := findMixedUp(dir, unpacked)
	for _, f := range files {
		if mixedUp[f.Path] && len(paths) != 1 {
			continue
		}
		if err := to.take(f, filepath.Join(dir, string(f.Path))); err != nil {
			return err
		}
	}
	return nil
}

// findMixedUp returns the unpacked files that restic has taken for hard links of other files. It
// compares only their inodes, and a new file can get the inode of one that is removed during a
// backup. restic then links different files, or leaves one out, and reports no error.
func findMixedUp(dir string, unpacked []cluster.FileVersion) map[cluster.FilePath]bool {
	mixedUp, linked := map[cluster.FilePath]bool{}, map[uint64][]cluster.FileVersion{}
	for _, f := range unpacked {
		var stat syscall.Stat_t
		if syscall.Lstat(filepath.Join(dir, string(f.Path)), &stat) != nil {
			mixedUp[f.Path] = true
		} else if f.Mode.IsRegular() && stat.Nlink > 1 {
			linked[stat.Ino] = append(linked[stat.Ino], f)
		}
	}
	for _, names := range linked {
		first := names[0]
		differs := func(f cluster.FileVersion) bool { // the application can copy the size and the time of a secret
			return f.Size != first.Size || !f.Written.Equal(first.Written) || describeAccess(f) != describeAccess(first)
		}
		if slices.ContainsFunc(names, differs) {
			for _, f := range names {
				mixedUp[f.Path] = true
			}
		}
	}
	return mixedUp
}

// openLive opens a regular file below a host's root, without following links. It returns f with the
// mode, owner and time of the open file. The application's user can rename a file that it cannot
// read onto a listed name, and must not become its owner that way. Other types count as missing.
func openLive(dir string, f cluster.FileVersion) (*os.File, cluster.FileVersion, error) {
	root, err := tree.Open(dir)
	if err != nil {
		return nil, f, err
	}
	defer root.Close()
	file, err := root.Read(relative(f.Path))
	if err != nil {
		return nil, f, err
	}
	info, err := tree.StatFile(file)
	if err != nil || !info.Mode.IsRegular() {
		_ = file.Close()
		return nil, f, cmp.Or[error](err, &os.PathError{Op: "open", Path: file.Name(), Err: syscall.ENOENT})
	}
	f.Mode, f.Written = info.Mode, info.ModTime
	if f.Owner == nil || f.Owner.UID != info.UID || f.Owner.GID != info.GID {
		f.Owner = accounts.ByNumber(info.UID, info.GID)
	}
	return file, f, nil
}

// openListed returns the target of a link, or opens a file with its listed mode and owner.
func openListed(dir string, f cluster.FileVersion) (io.ReadCloser, error) {
	if !f.Mode.IsRegular() {
		return io.NopCloser(strings.NewReader(string(f.Target))), nil
	}
	file, now, err := openLive(dir, f)
	if err != nil {
		return nil, err
	}
	if was := describeAccess(f); describeAccess(now) != was {
		_ = file.Close()
		return nil, fmt.Errorf("it no longer has %s; repeat the command, and if that fails, undo the change", was)
	}
	return file, nil
}

// describeAccess returns the mode and the owner of a file.
func describeAccess(f cluster.FileVersion) string {
	owner := cmp.Or(f.Owner, &cluster.FileOwner{UID: -1, GID: -1})
	return fmt.Sprintf("mode %v and owner %d:%d", f.Mode, owner.UID, owner.GID)
}

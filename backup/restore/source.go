package restore

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/pgrepl"
)

// source is what a restore reads from: the repository or a snapshot.
type source interface {
	// database creates the restored database in dir. It continues on timeline next, if it has WAL.
	database(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) error
	// files lists the files to restore, sorted by path.
	files(ctx context.Context) ([]cluster.FileVersion, error)
	// fetch puts the content of files and links into the stage.
	fetch(ctx context.Context, files []cluster.FileVersion, to stage) error
}

// past is the source for a point in time. Files come from three places, which their fields tell
// apart: a version has the Node that keeps it, a file of a backup has only an ID, and a file that
// is still in its folder has neither.
type past struct {
	*Host
	repo  *backup.Repository
	point backup.Point
	work  stage
}

func (h *Host) find(ctx context.Context, at time.Time, work stage) (*past, error) {
	repo, err := backup.Open(h.Host)
	if err != nil {
		return nil, err
	}
	point, err := repo.Find(ctx, at)
	return &past{h, repo, point, work}, err
}

func (p *past) database(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) error {
	scratch, err := p.recover(ctx, pg, dir, next)
	if err == nil {
		scratch.Close()
	}
	return err
}

func (p *past) recover(ctx context.Context, pg *pgrepl.Server, dir string, next wal.Timeline) (*pgrepl.Scratch, error) {
	scratch, got, err := p.point.RestoreDatabase(ctx, pg, dir, next, p.Show.Tick)
	if err == nil && !got.LastCommit.IsZero() {
		p.Show.Note("the last commit in it is from " + got.LastCommit.Local().Format("2006-01-02 15:04:05.000"))
	}
	return scratch, err
}

func (p *past) files(ctx context.Context) ([]cluster.FileVersion, error) {
	before, err := p.repo.ListFiles(ctx, p.point.Before, string(p.work))
	if err != nil || before.At.Equal(p.point.At) {
		return before.Files, err
	}
	after, err := p.repo.ListFiles(ctx, p.point.After, string(p.work))
	if err != nil {
		return nil, err
	}
	if p.Registry == nil {
		return backups.FilesAt(p.point.At, before, after, nil), nil
	}
	if p.point.After.ID == "" {
		after.At = time.Now()
		if after.Files, err = p.walk(); err != nil {
			return nil, err
		}
	}
	versions, err := p.versions(ctx)
	return backups.FilesAt(p.point.At, before, after, versions), err
}

// versions gathers what file-sync has kept on the managers that answer.
func (p *past) versions(ctx context.Context) (all []cluster.FileVersion, err error) {
	view, err := p.view(ctx)
	for _, name := range view.Managers() {
		for _, f := range p.Config.Files {
			try, cancel := context.WithTimeout(ctx, time.Minute)
			kept, err := p.Peers.FileVersions(try, view.Nodes[name], p.Layout.FilePath(filepath.Clean(f.Path)))
			cancel()
			if all = append(all, kept...); err != nil {
				p.Show.Note(fmt.Sprintf("warning: files that only %s has kept are left out: %v", name, err))
				break
			}
		}
	}
	return all, err
}

// maxPatterns is the most files that restic is asked for by name. It compares every file of a backup
// with every name, so for more it is faster to fetch the whole backup.
const maxPatterns = 500

func (p *past) fetch(ctx context.Context, files []cluster.FileVersion, to stage) error {
	var view cluster.View
	byBackup := map[cluster.FilePath][]cluster.FileVersion{}
	for _, f := range files {
		var err error
		switch {
		case f.Node != "":
			if view.Info == nil {
				view, _ = p.view(ctx) // ReadVersion fails without
			}
			err = to.put(f, func() (io.ReadCloser, error) { return p.Peers.ReadVersion(ctx, view.Nodes[f.Node], f) })
		case f.ID == "":
			err = to.put(f, func() (io.ReadCloser, error) { return openLive(p.Layout.Root, f) })
		default:
			byBackup[f.ID] = append(byBackup[f.ID], f)
		}
		if err != nil {
			return err
		}
	}
	for id, files := range byBackup {
		if err := p.fetchFromBackup(ctx, string(id), files, to); err != nil {
			return err
		}
	}
	return nil
}

func (p *past) fetchFromBackup(ctx context.Context, id string, files []cluster.FileVersion, to stage) error {
	var paths []cluster.FilePath
	for _, f := range files {
		paths = append(paths, f.Path)
	}
	if len(paths) > maxPatterns {
		paths = nil
	}
	dir := filepath.Join(string(to), "backup")
	defer os.RemoveAll(dir)
	p.Show.Tick(fmt.Sprintf("%s from backup %s", cluster.Plural(len(files), "file"), id[:8]))
	if err := cmp.Or(os.RemoveAll(dir), p.repo.Files.Restore(ctx, id, dir, paths)); err != nil {
		return err
	}
	for _, f := range files {
		if err := to.take(f, filepath.Join(dir, string(f.Path))); err != nil {
			return err
		}
	}
	return nil
}

// openLive opens a file below a host's root, without following links.
func openLive(dir string, f cluster.FileVersion) (io.ReadCloser, error) {
	if !f.Mode.IsRegular() {
		return io.NopCloser(strings.NewReader(string(f.Target))), nil
	}
	root, err := tree.Open(dir)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	return root.Read(relative(f.Path))
}

func relative(p cluster.FilePath) string { return strings.TrimPrefix(string(p), "/") }

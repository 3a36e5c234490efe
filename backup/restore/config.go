package restore

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/configsync"
)

// revision is what a path under config: held at the time of the restore.
type revision struct {
	cluster.ConfigSnapshot
	certain bool
}

// revisions returns a revision for each path under config: of which this host knows one.
func (p *past) revisions() (all []revision, err error) {
	for _, etc := range p.Config.Etc {
		found, certain, err := configsync.RevisionAt(p.Layout, etc.Path, p.point.At)
		if err != nil {
			return nil, fmt.Errorf("read the revisions of %s: %w", etc.Path, err)
		}
		if found.Revision.ID != "" {
			all = append(all, revision{found, certain})
		}
	}
	return all, nil
}

// withRevisions replaces the files of each path that was edited between the backup before and the
// time of the restore. It also ends the doubt about such a path, if it can.
func (p *past) withRevisions(files []cluster.FileVersion) ([]cluster.FileVersion, error) {
	all, err := p.revisions()
	for _, r := range all {
		root := cluster.FilePath(r.Path)
		if r.Revision.At.After(p.point.Before.At) {
			files = slices.DeleteFunc(files, func(f cluster.FileVersion) bool { return root.Contains(f.Path) })
			for _, f := range r.Files {
				files = append(files, r.version(f))
			}
		}
		if r.certain {
			p.inDoubt = slices.DeleteFunc(p.inDoubt, root.Contains)
		}
	}
	slices.SortFunc(files, func(a, b cluster.FileVersion) int { return cmp.Compare(a.Path, b.Path) })
	return files, err
}

var configTypes = map[cluster.ConfigType]fs.FileMode{cluster.ConfigFolder: fs.ModeDir, cluster.ConfigLink: fs.ModeSymlink}

// version describes a file of the revision. Its time is that of the revision.
func (r revision) version(f cluster.ConfigFile) cluster.FileVersion {
	v := cluster.FileVersion{
		File:  cluster.File{Path: cluster.FilePath(path.Join(r.Path, f.Name)), Written: r.Revision.At},
		ID:    cluster.FilePath(r.Revision.ID),
		Mode:  configTypes[f.Type] | fs.FileMode(f.Mode),
		Owner: &cluster.FileOwner{User: f.Owner, Group: f.Group, UID: -1, GID: -1},
	}
	if f.Type == cluster.ConfigLink {
		v.Target = cluster.FilePath(f.Content)
	} else {
		v.Size = int64(len(f.Content))
	}
	return v
}

// fetchFromRevisions stages the files that come from revisions, and returns the others.
func (p *past) fetchFromRevisions(files []cluster.FileVersion, to stage) ([]cluster.FileVersion, error) {
	all, err := p.revisions()
	for _, r := range all {
		for _, f := range r.Files {
			open := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(f.Content)), nil }
			if err := to.put(r.version(f), open); err != nil {
				return nil, err
			}
		}
	}
	return to.lacks(files), err
}

package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/accounts"
	"github.com/understudy-ha/understudy/filesync/ignores"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl"
)

// Roots are the paths that a backup covers: the synced folders, and the paths under config:.
type Roots struct {
	dir   string // the host's root directory
	paths map[cluster.FilePath]*ignores.Patterns
}

// RootsOf returns the roots of a host.
func RootsOf(h *node.Host) (Roots, error) {
	r := Roots{h.Layout.Root, map[cluster.FilePath]*ignores.Patterns{}}
	for _, f := range h.Config.Files {
		patterns, err := ignores.Parse(f.Path, f.Ignore)
		if err != nil {
			return r, fmt.Errorf("the ignore patterns of %s: %w", f.Path, err)
		}
		r.paths[h.Layout.FilePath(filepath.Clean(f.Path))] = &patterns
	}
	for _, p := range h.Config.Etc {
		r.paths[cluster.FilePath(p.Path)] = nil
	}
	return r, nil
}

// IgnoredBy returns the ignore patterns of a host.
func IgnoredBy(h *node.Host) backups.Ignored {
	all := backups.Ignored{}
	for _, f := range h.Config.Files {
		if len(f.Ignore) > 0 {
			all[string(h.Layout.FilePath(filepath.Clean(f.Path)))] = f.Ignore
		}
	}
	return all
}

// MatchIgnored returns a function that reports whether any of the patterns ignore a file. They come
// from backups, so it follows no #include, and skips those of a folder if they are invalid.
func MatchIgnored(all []backups.Ignored) func(cluster.FileVersion) bool {
	var matchers []func(cluster.FileVersion) bool
	for _, ignored := range all {
		for dir, text := range ignored {
			lines := slices.DeleteFunc(strings.Split(strings.Join(text, "\n"), "\n"), func(line string) bool { return strings.Contains(line, "#include") })
			patterns, _ := ignores.Parse(dir, lines)
			matchers = append(matchers, func(f cluster.FileVersion) bool {
				name, inside := strings.CutPrefix(string(f.Path), dir+"/")
				return inside && patterns.Ignores(name, f.Mode.IsDir())
			})
		}
	}
	return func(f cluster.FileVersion) bool {
		return slices.ContainsFunc(matchers, func(matches func(cluster.FileVersion) bool) bool { return matches(f) })
	}
}

// withCurrentRoots returns a copy of a daemon's host with the roots that understudy.yaml lists now.
func withCurrentRoots(h *node.Host) (*node.Host, error) {
	conf, err := config.LoadFor(h.Layout.Root, h.Record.Node.PostgresVer)
	if err != nil {
		return nil, fmt.Errorf("cannot tell which paths belong in a backup: %w", err)
	}
	current := *h
	current.Config.Files, current.Config.Etc = conf.Files, conf.Etc
	return &current, nil
}

// WithHostConfig adds the files from which an operator can set up a new host. No restore replaces
// them.
func (r Roots) WithHostConfig(h *node.Host) Roots {
	r.paths = maps.Clone(r.paths)
	conf := h.Config.Postgres.ConfigFile
	for _, file := range []string{h.Layout.Config, conf, filepath.Join(filepath.Dir(conf), "pg_hba.conf"), pgrepl.SharedFile(conf)} {
		r.paths[h.Layout.FilePath(file)] = nil
	}
	return r
}

// WithoutLinkedRoots returns the files, except a link in the place of a root. A daemon may have
// forged that link, and systemd would follow it when it opens the daemon's sandbox.
func (r Roots) WithoutLinkedRoots(files []cluster.FileVersion) []cluster.FileVersion {
	return slices.DeleteFunc(slices.Clone(files), func(f cluster.FileVersion) bool { return r.Has(f.Path) && f.Mode&fs.ModeSymlink != 0 })
}

// CheckNoLinks fails if a root is a symbolic link, or lies below one.
func (r Roots) CheckNoLinks() error { return r.checkLinks(path.Clean) }

// CheckNoLinksAbove fails if a root lies below a symbolic link. Walk lists the files of such a
// root, but they cannot be read or written.
func (r Roots) CheckNoLinksAbove() error { return r.checkLinks(path.Dir) }

func (r Roots) checkLinks(first func(root string) string) error {
	for _, root := range slices.Sorted(maps.Keys(r.paths)) {
		for name := first(string(root)); len(name) > 1; name = path.Dir(name) {
			if info, err := os.Lstat(filepath.Join(r.dir, name)); err == nil && info.Mode().Type() == fs.ModeSymlink {
				return fmt.Errorf("understudy.yaml lists %s, but %s is a symbolic link, which understudy does not follow; "+
					"put a bind mount in its place", root, name)
			}
		}
	}
	return nil
}

// MissingFrom returns the roots that are not in a list of files, sorted.
func (r Roots) MissingFrom(files []cluster.FileVersion) []cluster.FilePath {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(r.paths)), func(root cluster.FilePath) bool {
		return slices.ContainsFunc(files, func(f cluster.FileVersion) bool { return f.Path == root })
	})
}

// Has reports whether a path is one of the roots.
func (r Roots) Has(p cluster.FilePath) bool { _, ok := r.paths[p]; return ok }

// Covers reports whether a path is a root or below one, and is not ignored.
func (r Roots) Covers(p cluster.FilePath, isDir bool) bool {
	for root, patterns := range r.paths {
		if root.Contains(p) {
			return p == root || patterns == nil || !patterns.Ignores(string(p[len(root)+1:]), isDir)
		}
	}
	return false
}

// Outside returns the files of a backup that belong under none of the roots, apart from directories
// and the files of WithHostConfig.
func (r Roots) Outside(files []cluster.FileVersion) []cluster.FileVersion {
	roots := slices.Collect(maps.Keys(r.paths))
	hostConfig := []string{"understudy.yaml", "postgresql.conf", "pg_hba.conf", filepath.Base(pgrepl.SharedFile(""))}
	return slices.DeleteFunc(slices.Clone(files), func(f cluster.FileVersion) bool {
		return f.Mode.IsDir() || slices.Contains(hostConfig, path.Base(string(f.Path))) ||
			slices.ContainsFunc(roots, func(root cluster.FilePath) bool { return root.Contains(f.Path) })
	})
}

// Of returns the files that the roots cover.
func (r Roots) Of(files []cluster.FileVersion) []cluster.FileVersion {
	return slices.DeleteFunc(slices.Clone(files), func(f cluster.FileVersion) bool { return !r.Covers(f.Path, f.Mode.IsDir()) })
}

// Walk lists what the roots hold now, sorted by path. It follows no link, not even one that takes
// the place of a directory meanwhile.
func (r Roots) Walk() (files []cluster.FileVersion, err error) {
	w := walker{Roots: r, owners: map[[2]int]*cluster.FileOwner{}}
	for root := range r.paths {
		file := filepath.Join(r.dir, string(root))
		parent, walkErr := tree.Open(filepath.Dir(file))
		if walkErr == nil {
			walkErr = w.visit(parent, filepath.Base(file), path.Join("/", string(root)))
			parent.Close()
		}
		if !tree.IsMissing(walkErr) {
			err = errors.Join(err, walkErr)
		}
	}
	return normalize(w.files), err
}

// walker collects the files of a Walk.
type walker struct {
	Roots
	owners map[[2]int]*cluster.FileOwner
	files  []cluster.FileVersion
}

// visit adds the entry base of parent under a name, and all that is below it.
func (w *walker) visit(parent *tree.Dir, base, name string) error {
	if !w.Covers(cluster.FilePath(name), true) { // it may be a mount that fails or hangs
		return nil
	}
	info, err := parent.Stat(base)
	switch file := filepath.Join(w.dir, name); {
	case err != nil, !w.Covers(cluster.FilePath(name), info.Mode.IsDir()):
		return err
	case len(file) >= syscall.PathMax: // restic cannot save it, and the depth must have a limit
		return &fs.PathError{Op: "list", Path: file, Err: syscall.ENAMETOOLONG}
	}
	ids := [2]int{info.UID, info.GID}
	if w.owners[ids] == nil {
		w.owners[ids] = accounts.ByNumber(info.UID, info.GID)
	}
	w.files = append(w.files, cluster.FileVersion{
		File:    cluster.File{Path: cluster.FilePath(name), Size: info.Size, Written: info.Written},
		Changed: info.Changed, Mode: info.Mode, Owner: w.owners[ids], Target: cluster.FilePath(info.Target),
	})
	if !info.Mode.IsDir() {
		return nil
	}
	dir, err := parent.Sub(base)
	if err != nil {
		return err
	}
	defer dir.Close()
	bases, err := dir.List(".")
	for _, base := range bases {
		if err := w.visit(dir, base, path.Join(name, base)); err != nil && !tree.IsMissing(err) {
			return err
		}
	}
	return err
}

// normalize sorts files, and keeps only the types and modes that file-sync replicates.
func normalize(files []cluster.FileVersion) []cluster.FileVersion {
	files = slices.DeleteFunc(files, func(f cluster.FileVersion) bool {
		return f.Mode.Type()&^(fs.ModeDir|fs.ModeSymlink) != 0 || f.Path == "/"
	})
	for i := range files {
		f := &files[i]
		if f.Mode &= fs.ModeType | tree.Permissions; !f.Mode.IsRegular() {
			f.Size = 0
		}
	}
	slices.SortFunc(files, func(a, b cluster.FileVersion) int { return cmp.Compare(a.Path, b.Path) })
	return files
}

// maxPath leaves room for the directory that a restore puts before each path. Linux accepts 4095
// bytes in all.
const maxPath = 3800

// errSaved marks a problem of a backup that is complete. Another run would not end it.
var errSaved = errors.New("the backup is saved")

// checkPathLengths returns an error if a restore may be unable to unpack one of the files.
func checkPathLengths(files []cluster.FileVersion) error {
	for _, f := range files {
		if len(f.Path) > maxPath {
			return fmt.Errorf("%w, but a path of more than %d bytes can make its restore fail; "+
				"shorten or delete the one that begins with %.200q", errSaved, maxPath, f.Path)
		}
	}
	return nil
}

// CheckRoom returns an error unless files fit into a directory. Its disk may be the database's.
func CheckRoom(dir string, files []cluster.FileVersion) error {
	var size int64
	for _, f := range files {
		size += f.Size
	}
	d, err := tree.Open(dir)
	if err != nil {
		return err
	}
	defer d.Close()
	if err := d.CheckRoomFor(int64(len(files)), size); err != nil {
		return fmt.Errorf("%w; %s and %s are needed there", err, cluster.FormatBytes(size), cluster.Plural(len(files), "inode"))
	}
	return nil
}

// ListFiles lists a backup of files. The ID of each file is that of the backup.
func (r *Repository) ListFiles(ctx context.Context, b backups.FileBackup) (backups.Listing, error) {
	if b.ID == "" {
		return backups.Listing{}, nil
	}
	files, err := r.Files.Files(ctx, b.ID)
	for i, f := range files {
		uid, gid := f.Owner.UID, f.Owner.GID
		files[i].ID, files[i].Owner = cluster.FilePath(b.ID), &cluster.FileOwner{UID: uid, GID: gid, User: b.Users[uid], Group: b.Groups[gid]}
	}
	return backups.Listing{At: b.At, Files: normalize(files)}, err
}

package restore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/filesync/accounts"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node/statefile"
)

// stage is a directory of root that holds fetched content until it is installed. So a damaged
// backup shows before anything changes. The content of a link is its target.
type stage string

// file returns the path of a file's content. It depends on the mode and the owner, because the
// application can give its own file the name, size and time of a secret.
func (s stage) file(f cluster.FileVersion) string {
	key := fmt.Appendf(nil, "%q %d %d %v %v", f.Path, f.Size, f.Written.UnixNano(), f.Mode, f.Owner)
	return filepath.Join(string(s), fmt.Sprintf("%x", sha256.Sum256(key)))
}

// lacks returns the files and links whose content is not in the stage.
func (s stage) lacks(files []cluster.FileVersion) []cluster.FileVersion {
	return slices.DeleteFunc(slices.Clone(files), s.has)
}

func (s stage) has(f cluster.FileVersion) bool {
	info, err := os.Stat(s.file(f))
	return f.Mode.IsDir() || err == nil && (info.Size() == f.Size || !f.Mode.IsRegular())
}

// unpackDir is where restic unpacks a backup.
func (s stage) unpackDir() string { return filepath.Join(string(s), "backup") }

// isTooLong reports whether Linux refuses the path of a file below dir.
func isTooLong(dir string, p cluster.FilePath) bool { return len(dir)+len(p) >= unix.PathMax }

func (s stage) versionsFile() string { return filepath.Join(string(s), "versions.json") }

// versions returns the versions whose content is in the stage. Their nodes may have pruned them.
func (s stage) versions() ([]cluster.FileVersion, error) {
	noted, err := statefile.Read[[]cluster.FileVersion](s.versionsFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return slices.DeleteFunc(noted, func(f cluster.FileVersion) bool { return !s.has(f) }), err
}

// noteVersions records the versions among files that are about to be fetched.
func (s stage) noteVersions(files []cluster.FileVersion) error {
	noted, err := s.versions()
	if files = onlyVersions(files); err != nil || len(files) == 0 {
		return err
	}
	return statefile.Write(s.versionsFile(), append(noted, files...))
}

func onlyVersions(files []cluster.FileVersion) []cluster.FileVersion {
	return slices.DeleteFunc(slices.Clone(files), func(f cluster.FileVersion) bool { return f.Node == "" })
}

// put stores the content of a file.
func (s stage) put(f cluster.FileVersion, open func() (io.ReadCloser, error)) error {
	data, err := open()
	if err != nil {
		return fmt.Errorf("fetch %q: %w", f.Path, err)
	}
	defer data.Close()
	temp, err := os.Create(s.file(f) + ".part")
	if err != nil {
		return err
	}
	size, err := io.Copy(temp, data)
	if err = errors.Join(err, temp.Close()); err == nil && f.Mode.IsRegular() && size != f.Size {
		err = errors.New("it has just changed; repeat the command")
	}
	if err != nil {
		return fmt.Errorf("fetch %q: %w", f.Path, err)
	}
	return os.Rename(temp.Name(), s.file(f))
}

// take moves a file or a link into the stage.
func (s stage) take(f cluster.FileVersion, from string) error {
	if f.Mode.IsRegular() {
		return os.Rename(from, s.file(f))
	}
	return s.put(f, func() (io.ReadCloser, error) {
		target, err := os.Readlink(from)
		return io.NopCloser(strings.NewReader(target)), err
	})
}

// damagedError lists the files whose content the repository has lost.
type damagedError []cluster.FilePath

func (d damagedError) Error() string {
	return fmt.Sprintf("the backup of at least %s is damaged. To restore everything else, add --skip-damaged", cluster.Plural(len(d), "file"))
}

// IsDamaged reports whether a restore has failed because it lacks SkipDamaged.
func IsDamaged(err error) bool { return errors.As(err, new(damagedError)) }

// fill fetches what a stage lacks of the files, and makes it durable. It names the damaged files
// that it finds. With SkipDamaged it returns those, and otherwise it fails.
func (h *Host) fill(ctx context.Context, s stage, from source, files []cluster.FileVersion) (skipped []cluster.FilePath, err error) {
	files = s.lacks(files)
	if err := backup.CheckRoom(string(s), files); err != nil {
		return nil, err
	}
	var damaged damagedError
	if err = from.fetch(ctx, files, s); err != nil && !errors.As(err, &damaged) {
		return nil, err
	}
	slices.Sort(damaged)
	for _, name := range damaged {
		h.warnf("the backup of %q is damaged", name)
	}
	if h.SkipDamaged {
		err = nil
	}
	return damaged, cmp.Or(syncDisk(string(s)), err)
}

func syncDisk(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	defer f.Close()
	return unix.Syncfs(int(f.Fd()))
}

// checkReplaceable returns an error if a directory must take the place of a file, or the reverse,
// and install would not clear that place.
func (h *Host) checkReplaceable(files []cluster.FileVersion) error {
	roots, err := backup.RootsOf(h.Host)
	if err != nil {
		return err
	}
	root, err := tree.Open(h.Layout.Root)
	if err != nil {
		return err
	}
	defer root.Close()
	for _, f := range files {
		if info, err := root.Stat(relative(f.Path)); err == nil && info.Mode.IsDir() != f.Mode.IsDir() {
			if err := checkRemovable(root, roots, f.Path); err != nil {
				return fmt.Errorf("cannot restore %q: %w", f.Path, err)
			}
		}
	}
	return nil
}

// checkRemovable returns an error if a name, or one below it, is of a kind that no restore removes.
func checkRemovable(root *tree.Dir, roots backup.Roots, name cluster.FilePath) error {
	info, err := root.Stat(relative(name))
	if err == nil && (info.IsSpecial() || !roots.Covers(name, info.Mode.IsDir())) {
		return fmt.Errorf("%q is in the way, and a restore removes no ignored file, socket, FIFO or device; "+
			"move or delete it", name)
	}
	var below []string
	if err == nil && info.Mode.IsDir() {
		below, err = root.List(relative(name))
	}
	if tree.IsMissing(err) { // the application may still run
		return nil
	}
	for _, base := range below {
		if err := checkRemovable(root, roots, name+"/"+cluster.FilePath(base)); err != nil {
			return err
		}
	}
	return err
}

// installer changes the files below a directory. It never follows a link, because the
// application's user controls the folders.
type installer struct {
	root   *tree.Dir
	stage  stage
	keep   string // gets a copy of each file that is replaced or removed
	owners map[cluster.FileOwner][2]int
}

// install applies changes below dir. It is safe to repeat with the changes that are left.
func install(dir string, changes backups.Changes, from stage, keep string, progress func(string)) error {
	root, err := tree.Open(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	in := installer{root, from, keep, map[cluster.FileOwner][2]int{}}
	for _, f := range slices.Concat(changes.Remove, changes.Replace) {
		if err := in.keepCopy(f.Path); err != nil {
			return fmt.Errorf("keep a copy of %q: %w", f.Path, err)
		}
	}
	if err := syncDisk(string(from)); err != nil { // the disk of the copies
		return err
	}

	touched := map[string]bool{}
	for _, f := range changes.Remove {
		// A directory stays if it holds ignored files.
		if err := root.Remove(relative(f.Path)); err != nil && !tree.IsMissing(err) && !errors.Is(err, unix.ENOTEMPTY) {
			return err
		}
		touched[path.Dir(relative(f.Path))] = true
	}
	for i, f := range changes.Write {
		if err := in.write(f); err != nil {
			return err
		}
		touched[relative(f.Path)], touched[path.Dir(relative(f.Path))] = true, true
		progress(fmt.Sprintf("%d of %d", i+1, len(changes.Write)))
	}
	for name := range touched { // the names may be on several disks
		if err := root.Sync(map[string]bool{name: true}); err != nil {
			return err
		}
	}
	return nil
}

// keptLinks is the directory among the copies that has a plain file with the target of each link.
// Root would follow a real link, and the application chooses where that leads.
const keptLinks = "symbolic-links"

// checkKeepable returns an error if keepCopy would fail for the length of a path.
func checkKeepable(keep string, changes backups.Changes) error {
	for _, f := range slices.Concat(changes.Remove, changes.Replace) {
		if !f.Mode.IsDir() && isTooLong(filepath.Join(keep, keptLinks), f.Path) {
			return fmt.Errorf("cannot keep a copy of the file whose path begins with %.200q, because that path is too long; "+
				"move or delete it", f.Path)
		}
	}
	return nil
}

// keepCopy copies a regular file or a link. It keeps the first copy, which a repeated install must
// not replace.
func (in installer) keepCopy(p cluster.FilePath) error {
	to := filepath.Join(in.keep, string(p))
	info, err := in.root.Stat(relative(p))
	if info.IsSymlink() {
		to = filepath.Join(in.keep, keptLinks, string(p))
	}
	hasContent := info.Mode.IsRegular() || info.IsSymlink()
	if _, copied := os.Lstat(to); tree.IsMissing(err) || err == nil && !hasContent || copied == nil {
		return nil
	}
	if err = cmp.Or(err, os.MkdirAll(filepath.Dir(to), 0o700)); err != nil {
		return err
	}
	temp, err := os.CreateTemp(string(in.stage), "copy-")
	if err != nil {
		return err
	}
	if info.IsSymlink() {
		_, err = temp.WriteString(info.Target)
	} else {
		err = in.root.CopyTo(temp, relative(p))
	}
	if err := errors.Join(err, temp.Close(), os.Chtimes(temp.Name(), info.ModTime, info.ModTime)); err != nil {
		return err
	}
	return os.Rename(temp.Name(), to)
}

// tempName is a name that file-sync ignores.
const tempName = folders.TempPrefix + ".restore.tmp"

func (in installer) write(f cluster.FileVersion) (err error) {
	name, meta := relative(f.Path), tree.Meta{Mode: f.Mode}
	meta.UID, meta.GID = in.owner(f.Owner)
	if err := in.makeParents(path.Dir(name)); err != nil {
		return err
	}
	if f.Mode.IsDir() {
		if err := in.root.Create(name, meta, nil); !errors.Is(err, fs.ErrExist) {
			return err
		}
		return in.root.SetMeta(name, meta)
	}

	content, err := os.Open(in.stage.file(f))
	if err != nil {
		return fmt.Errorf("%q has changed during the restore; repeat the command: %w", f.Path, err)
	}
	defer content.Close()
	if meta.ModTime = f.Written; meta.IsSymlink() {
		target, err := io.ReadAll(content)
		if meta.Target = string(target); err != nil {
			return err
		}
	}
	temp := path.Join(path.Dir(name), tempName)
	_ = in.root.Remove(temp) // left by a killed attempt
	if err := in.root.Create(temp, meta, func(to *os.File) error {
		_, err := io.Copy(to, content)
		return err
	}); err != nil {
		return errors.Join(err, in.root.Remove(temp))
	}
	return in.root.Rename(temp, name, true)
}

// makeParents creates the directories that no backup has: those above a root, which a new host may
// lack, and those of a version. Below a directory of a user, or one that a group may change, they
// get its owner and mode.
func (in installer) makeParents(dir string) error {
	if _, err := in.root.Stat(dir); !tree.IsMissing(err) {
		return err
	}
	if err := in.makeParents(path.Dir(dir)); err != nil {
		return err
	}
	parent, err := in.root.Stat(path.Dir(dir))
	if err != nil {
		return err
	}
	meta := tree.Meta{Mode: fs.ModeDir | 0o755, UID: -1, GID: -1}
	if parent.UID != 0 || parent.GID != 0 && parent.Mode&0o020 != 0 {
		meta.Mode = fs.ModeDir | parent.Mode&tree.Permissions | 0o700
		if os.Geteuid() == 0 {
			meta.UID, meta.GID = parent.UID, parent.GID
		}
	}
	return in.root.Create(dir, meta, nil)
}

// owner returns this host's numbers for an owner. Only root can give files away.
func (in installer) owner(o *cluster.FileOwner) (uid, gid int) {
	if o == nil || os.Geteuid() != 0 {
		return -1, -1
	}
	ids, known := in.owners[*o]
	if !known {
		ids[0], ids[1] = accounts.Resolve(*o)
		in.owners[*o] = ids
	}
	return ids[0], ids[1]
}

func relative(p cluster.FilePath) string { return strings.TrimPrefix(string(p), "/") }

package configsync

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
)

// tempName is the name under which a file is made, beside its final place.
const tempName = ".understudy-new"

// check returns an error unless read could have returned want. Every file must lie in a folder of
// the list, so that none is written through a symbolic link or outside the tree.
func (t tree) check(want files) error {
	if len(want) == 0 || want[0].Name != "." {
		return fmt.Errorf("the revision lacks %s itself", t.path)
	}
	size, types := 0, map[string]cluster.ConfigType{}
	for i, f := range want {
		if size += len(f.Content); size > maxBytes || i >= maxFiles {
			return t.tooLarge()
		}
		plain := filepath.IsLocal(f.Name) && f.Name == filepath.Clean(f.Name) && !IsIgnored(f.Name)
		if i > 0 && (!plain || types[f.Name] != "" || types[filepath.Dir(f.Name)] != cluster.ConfigFolder) {
			return fmt.Errorf("the revision has the invalid name %q", f.Name)
		}
		if f.Mode&^0o777 != 0 {
			return fmt.Errorf("the revision has the invalid mode %o for %q", f.Mode, f.Name)
		}
		if err := t.checkFile(f); err != nil {
			return err
		}
		types[f.Name] = f.Type
	}
	return nil
}

// checkOwners returns an error unless this host knows every owner and group.
func (t tree) checkOwners(want files) error {
	for _, f := range want {
		if _, _, err := ids(f); err != nil {
			return fmt.Errorf("%s: %w", filepath.Join(t.path, f.Name), err)
		}
	}
	return nil
}

// checkWriters returns an error if a file would replace one that fewer users can write. Whoever can
// write it on the active node would otherwise control a file that this host trusts.
func (t tree) checkWriters(have, want files) error {
	for _, f := range want {
		old, exists := have.find(f.Name)
		if exists && f.Type == cluster.ConfigRegular && t.addsWriter(old, f) {
			return fmt.Errorf("%s is %s:%s %04o here, and more users can write the new one (%s:%s %04o); if you want that, delete it here",
				filepath.Join(t.path, f.Name), old.Owner, old.Group, old.Mode, f.Owner, f.Group, f.Mode)
		}
	}
	return nil
}

func (t tree) addsWriter(old, f cluster.ConfigFile) bool {
	if !t.accounts.isRoot(f.Owner) {
		return f.Owner != old.Owner // an owner can set any mode
	}
	writes := f.Mode & 0o022
	return writes != 0 && (old.Type != f.Type || writes&^old.Mode != 0 || f.Group != old.Group)
}

// write turns the tree from have into want. It replaces each file atomically and durably. After a
// crash it can be repeated with what read returns then.
//
// A folder's mode may be all that protects the files in it. So a folder closes before the new files
// arrive, and opens after the old ones have gone.
func (t tree) write(have, want files) error {
	var narrowed files
	for _, f := range want {
		var err error
		switch old, exists := have.find(f.Name); {
		case exists && same(old, f):
		case old.Type == cluster.ConfigFolder && f.Type == old.Type:
			narrowed, err = append(narrowed, f), narrow(filepath.Join(t.path, f.Name), old, f)
		default:
			err = replace(filepath.Join(t.path, f.Name), old.Type, f)
		}
		if err != nil {
			return err
		}
	}
	for _, old := range slices.Backward(have) {
		parent, _ := want.find(filepath.Dir(old.Name))
		// What lay in a folder that is gone, or is now a link, goes or has gone with that folder.
		if _, stays := want.find(old.Name); stays || parent.Type != cluster.ConfigFolder {
			continue
		}
		path := filepath.Join(t.path, old.Name)
		if err := errors.Join(os.RemoveAll(path), flush(filepath.Dir(path))); err != nil {
			return err
		}
	}
	for _, f := range slices.Backward(narrowed) {
		if err := setAccess(filepath.Join(t.path, f.Name), f); err != nil {
			return err
		}
	}
	return nil
}

// narrow durably closes a folder to all whom either old or f keeps out.
func narrow(path string, old, f cluster.ConfigFile) error {
	mode := f.Mode & (old.Mode | 0o700)
	if f.Group != old.Group { // each group may then do only what everybody may
		mode &= 0o707 | (mode&0o007)<<3
	}
	if err := os.Chmod(path, fs.FileMode(mode)); err != nil {
		return err
	}
	return flush(path)
}

// replace puts f in the place of a file of the type was. The file appears with its owner and mode.
func replace(path string, was cluster.ConfigType, f cluster.ConfigFile) error {
	temp := filepath.Join(filepath.Dir(path), tempName)
	if err := os.RemoveAll(temp); err != nil { // left by a crash
		return err
	}
	defer os.Remove(temp)
	if err := create(temp, f); err != nil {
		return err
	}
	if err := setAccess(temp, f); err != nil {
		return err
	}
	if was == cluster.ConfigFolder || f.Type == cluster.ConfigFolder { // rename cannot do that
		if err := os.RemoveAll(path); err != nil {
			return err
		}
	}
	if err := os.Rename(temp, path); err != nil {
		return err
	}
	return flush(filepath.Dir(path))
}

// create makes a file that only this process can use.
func create(path string, f cluster.ConfigFile) error {
	switch f.Type {
	case cluster.ConfigFolder:
		return os.Mkdir(path, 0o700)
	case cluster.ConfigLink:
		return os.Symlink(string(f.Content), path)
	}
	return os.WriteFile(path, f.Content, 0o600)
}

// setAccess durably sets the owner and the mode.
func setAccess(path string, f cluster.ConfigFile) error {
	uid, gid, err := ids(f)
	if err != nil {
		return err
	}
	if f.Type == cluster.ConfigLink {
		return os.Lchown(path, uid, gid)
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := file.Chown(uid, gid); err != nil {
		return err
	}
	return errors.Join(file.Chmod(fs.FileMode(f.Mode)), file.Sync())
}

// sync makes the files durable that read has returned. That includes those that seem unchanged,
// because a program may have written the same content again. A link is durable with its folder.
func (t tree) sync(have files) error {
	for _, f := range have {
		if f.Type == cluster.ConfigLink {
			continue
		}
		file, err := openFile(filepath.Join(t.path, f.Name))
		if err != nil {
			return err
		}
		if err := errors.Join(file.Sync(), file.Close()); err != nil {
			return err
		}
	}
	return flush(filepath.Dir(t.path))
}

// flush makes the names in a folder durable.
func flush(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

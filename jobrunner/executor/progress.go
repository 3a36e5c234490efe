package executor

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/understudy-ha/understudy/cluster/jobs"
)

// writeProgress creates a new directory below parent, with the files of an earlier attempt.
func writeProgress(parent string, p jobs.Progress) (dir string, err error) {
	if err := p.Check(); err != nil {
		return "", err
	}
	if dir, err = os.MkdirTemp(parent, "progress-"); err != nil {
		return "", err
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return dir, err
	}
	defer root.Close()
	for name, data := range p {
		if err := cmp.Or(root.MkdirAll(filepath.Dir(name), 0o700), root.WriteFile(name, data, 0o600)); err != nil {
			return dir, err
		}
	}
	return dir, nil
}

// readProgress returns the regular files below a directory.
func readProgress(dir string) (jobs.Progress, error) {
	p, entries := jobs.Progress{}, -1 // dir itself does not count
	return p, fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if entries++; entries > jobs.MaxProgressEntries {
			return errors.New("the directory has too many entries")
		}
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		f, err := os.OpenFile(filepath.Join(dir, name), os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
		if err != nil {
			return err
		}
		defer f.Close()
		p[name], err = io.ReadAll(io.LimitReader(f, jobs.MaxProgress+1))
		return cmp.Or(err, p.Check())
	})
}

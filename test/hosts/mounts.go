package hosts

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/test/lab"
)

// prepareMounts collects what the machines mount from this host, because they have no network
// access: the repository, Go with its modules and build cache, and the tools that take minutes to
// build. The notes application stands in for an operator's own.
func (h *Hosts) prepareMounts(ctx context.Context) error {
	out, err := exec.CommandContext(ctx, "go", "env", "-json", "GOCACHE", "GOMODCACHE", "GOROOT").Output()
	if err != nil {
		return fmt.Errorf("find Go: %w", err)
	}
	var env struct{ GOCACHE, GOMODCACHE, GOROOT string }
	if err := json.Unmarshal(out, &env); err != nil {
		return fmt.Errorf("find Go: %w", err)
	}
	tree, err := filepath.Abs(h.opts.Tree)
	if err != nil {
		return err
	}
	mirror := filepath.Join(h.Lab.Dir(), "checkout")
	if err := checkout(ctx, tree, mirror); err != nil {
		return fmt.Errorf("copy the source tree: %w", err)
	}
	backups := filepath.Join(h.Lab.Dir(), "backups")
	if err := os.Mkdir(backups, 0o755); err != nil {
		return err
	}
	home := "/home/" + lab.Admin
	h.mounts = []lab.Mount{
		{Host: mirror, Inside: repository},
		{Host: backups, Inside: "/mnt/backups", Shared: true},
		{Host: env.GOROOT, Inside: "/usr/local/go"},
		{Host: env.GOMODCACHE, Inside: home + "/go/pkg/mod"},
		{Host: env.GOCACHE, Inside: home + "/.cache/go-build", Over: true},
	}
	for program, inside := range map[string]string{
		"consul": "/usr/local/bin/consul", "nfpm": "/usr/local/bin/nfpm",
		"golangci-lint": "/usr/local/bin/golangci-lint", "notes": "/usr/bin/notes",
	} {
		file, err := filepath.EvalSymlinks(filepath.Join(tree, "bin", program))
		if err != nil {
			return fmt.Errorf("%w: 'make build' and 'packaging/setup test' make it", err)
		}
		h.mounts = append(h.mounts, lab.Mount{Host: file, Inside: inside})
	}
	return nil
}

// checkout creates a repository whose only commit is the current tree, including uncommitted files.
func checkout(ctx context.Context, tree, dir string) error {
	out, err := exec.CommandContext(ctx, "git", "-C", tree, "ls-files", "-z", "--cached", "--others", "--exclude-standard").Output()
	if err != nil {
		return err
	}
	for name := range strings.SplitSeq(strings.TrimSuffix(string(out), "\x00"), "\x00") {
		if err := copyFile(filepath.Join(tree, name), filepath.Join(dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	for _, args := range [][]string{
		{"init", "--quiet"}, {"add", "--all", "--force"},
		{"-c", "user.name=hosts", "-c", "user.email=hosts@localhost", "commit", "--quiet", "--message=the tree under test"},
	} {
		if out, err := exec.CommandContext(ctx, "git", append([]string{"-C", dir}, args...)...).CombinedOutput(); err != nil {
			return fmt.Errorf("git %s: %w: %s", args[0], err, out)
		}
	}
	return nil
}

func copyFile(from, to string) error {
	info, err := os.Stat(from)
	if err != nil {
		return err
	}
	text, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	return os.WriteFile(to, text, info.Mode().Perm())
}

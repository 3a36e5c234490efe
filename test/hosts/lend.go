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

// lend gathers what the machines have of this host, because they have no way to the
// network: the repository, Go and its modules, and the tools, which take minutes
// to build. What Go has built here it need not build again. The notes application is
// the operator's own.
func (h *Hosts) lend(ctx context.Context) error {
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
	home := "/home/" + lab.Admin
	h.lent = []lab.Mount{
		{Host: mirror, Inside: repository},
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
		h.lent = append(h.lent, lab.Mount{Host: file, Inside: inside})
	}
	return nil
}

// checkout makes a repository with one commit: the tree as it is now, with what is not
// committed yet.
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

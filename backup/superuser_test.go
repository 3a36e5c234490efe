package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/internal/command"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// PostgreSQL's user may signal restic and backup-runner, and raise their soft limits.
func TestPostgresCannotGetTheKey(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.5.31")
	large := make([]byte, 2<<20) // more than a pipe holds, so restic waits for the reader
	must(t, os.WriteFile(filepath.Join(r.host.Layout.Root, "etc/large"), append([]byte("\n"), large...), 0o644))
	r.saveFiles(t, time.Now())
	id := r.mustList(t).Files[0].ID

	pid := ""
	must(t, r.Files.Dump(t.Context(), id, command.Lines(func(string) {
		if pid != "" {
			return
		}
		if pid = processWith(id); pid == "" {
			t.Error("restic does not run")
			return
		}
		attacks := []string{"prlimit --core=1024: --pid=" + pid, fmt.Sprint("prlimit --core=1024: --pid=", os.Getpid())}
		if os.Geteuid() == 0 { // otherwise restic has no capability
			attacks = append(attacks, ": </proc/"+pid+"/mem", ": </proc/"+pid+"/fd/0")
		}
		for _, attack := range attacks {
			if _, err := r.user.Run(t.Context(), command.Op{Argv: []string{"/bin/sh", "-c", attack}}); err == nil {
				t.Errorf("PostgreSQL's user can run %q", attack)
			}
		}
		if env, err := os.ReadFile("/proc/" + pid + "/environ"); err != nil || strings.Contains(string(env), r.Files.Key) {
			t.Errorf("restic's environment is %q, %v; want it without the key", env, err)
		}
	})))
	if pid == "" {
		t.Error("no attack has run")
	}
	if dumpable, err := unix.PrctlRetInt(unix.PR_GET_DUMPABLE, 0, 0, 0, 0); err != nil || dumpable == 1 {
		t.Errorf("the process that has read the key is dumpable: %d, %v", dumpable, err)
	}
}

// processWith returns the ID of a process that has the argument, or "".
func processWith(argument string) string {
	files, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, file := range files {
		if text, _ := os.ReadFile(file); strings.Contains(string(text), argument) {
			return filepath.Base(filepath.Dir(file))
		}
	}
	return ""
}

// The repository is in a folder of PostgreSQL's user, who replaces it with a link.
func TestRootCreatesNoRepositoryBehindALink(t *testing.T) {
	t.Parallel()
	link, own, roots := filepath.Join(pgtest.Dir(t), "backups"), pgtest.Dir(t), pgtest.Dir(t)
	user, err := command.As(pgtest.User(t))
	must(t, err)
	must(t, user.Own(own))
	must(t, os.Symlink(own, link))
	r := newRepository(t, link, "127.71.5.32") // a link to that user's own directory works

	must(t, os.Chmod(roots, 0o555))
	must(t, os.Remove(link))
	must(t, os.Symlink(roots, link))
	if err := r.create(t.Context()); !strings.Contains(errorText(err), "Permission denied") {
		t.Errorf("got %v, want a permission error", err)
	}
	if files, err := os.ReadDir(roots); err != nil || len(files) > 0 {
		t.Errorf("root's folder holds %v, %v", files, err)
	}
}

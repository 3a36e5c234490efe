package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
)

// configureBackups gives all hosts a key, a section backup, and a file under config:. The unit
// proxy is not part of the application. It copies that file at its start.
func (g *testCluster) configureBackups(t *testing.T, settings string) {
	for _, n := range g.nodes {
		file := config.Paths(n.Root).Config
		text := fmt.Appendf(valueOf(os.ReadFile(file))(t), "config: [{path: /etc/notes, restart: [proxy]}]\nbackup: {%s}\n", settings)
		if err := os.WriteFile(file, text, 0o644); err != nil {
			t.Fatal(err)
		}
		script := `cp "$0/` + secretFile + `" "$0/loaded"; exec sleep infinity`
		if err := dev.Units(n.Root).Add("proxy", procs.Spec{Command: []string{"/bin/sh", "-c", script, n.Root}}); err != nil {
			t.Fatal(err)
		}
		g.writeKey(t, n.Name, backupKey)
		g.writeSecret(t, n.Name, "first")
	}
}

func (g *testCluster) writeKey(t *testing.T, node, key string) {
	if err := os.WriteFile(filepath.Join(g.dir, node, "etc/understudy/backup.key"), []byte(key+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}

// must runs a command that must succeed, and stops the test otherwise.
func (g *testCluster) must(t *testing.T, node string, args ...string) result {
	t.Helper()
	r := g.command(t, node, args...)
	if r.code != 0 {
		t.Fatal(r)
	}
	return r
}

func (g *testCluster) backupState(t *testing.T, node string) backups.State {
	reg := valueOf(g.host(t, node).Registry())(t)
	defer reg.Close()
	return valueOf(registry.RetryRead(t.Context(), reg.Backups.Get))(t)
}

// waitDoctor waits until doctor's output has the words.
func (g *testCluster) waitDoctor(t *testing.T, node string, words ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("doctor says %q", words), func() error {
		if r := g.command(t, node, "doctor"); !containsAll(r.out, words...) {
			return errors.New(r.String())
		}
		return nil
	})
}

// sameFolders compares names, types, modes, owners, times and contents.
func sameFolders(t *testing.T, got, want string) {
	t.Helper()
	describe := func(dir string) string {
		find := exec.Command("sh", "-c", `find . -name .stfolder -prune -o -type f -printf '%p %m %u:%g %T@\n' -exec sha256sum {} + -o -printf '%p %y %m %u:%g %l\n' | LC_ALL=C sort`)
		find.Dir = dir
		return string(valueOf(find.Output())(t))
	}
	if a, b := describe(got), describe(want); a != b {
		t.Errorf("%s has\n%.2000s\nwant\n%.2000s", got, a, b)
	}
}

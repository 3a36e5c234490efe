package pgrepl_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Preflight reports each problem with its fix.
func TestPreflight(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	i := pgtest.New(t, "127.10.2.11")
	for name, c := range map[string]struct {
		change func(*pgrepl.Config)
		want   string
	}{
		"nothing":       {func(*pgrepl.Config) {}, ""},
		"no binaries":   {func(c *pgrepl.Config) { c.BinDir = "/nonexistent" }, "/nonexistent/postgres is missing"},
		"no data":       {func(c *pgrepl.Config) { c.DataDir = i.Root + "/none" }, "cannot be read"},
		"not a cluster": {func(c *pgrepl.Config) { c.DataDir = i.SocketDir }, "not initialised"},
		"inside":        {func(c *pgrepl.Config) { c.ConfigFile = i.DataDir + "/postgresql.conf" }, "is inside the data directory"},
		"no conf.d":     {func(c *pgrepl.Config) { c.ConfigFile = i.DataDir + "/../postgresql.conf" }, "is missing"},
		"long socket":   {func(c *pgrepl.Config) { c.SocketDir = "/" + strings.Repeat("x", 100) }, "too long"},
	} {
		conf := configOf(i, "node-a")
		c.change(&conf)
		s, err := pgrepl.New(conf)
		must(t, err)
		var words []string
		for _, p := range s.Setup.Preflight(ctx) {
			if p.Remedy == "" {
				t.Errorf("%s: no remedy for %q", name, p.What)
			}
			words = append(words, p.What)
		}
		if got := strings.Join(words, "; "); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}

// PostgreSQL does not start if root owns the data directory or other users can access it.
func TestPreflightOfOwners(t *testing.T) {
	t.Parallel()
	i := pgtest.New(t, "127.10.2.11")
	s, err := pgrepl.New(configOf(i, "node-a"))
	must(t, err)
	problems := func() string {
		var all []string
		for _, p := range s.Setup.Preflight(ctxOf(t)) {
			all = append(all, p.What+"; "+p.Remedy)
		}
		return strings.Join(all, "\n")
	}
	for mode, want := range map[os.FileMode]string{
		0o755: "has the mode 0755, which PostgreSQL refuses; 'sudo -u " + i.SystemUser + " chmod 0700 " + i.DataDir + "'",
		0o500: "has the mode 0500",
		0o750: "", 0o700: "",
	} {
		must(t, os.Chmod(i.DataDir, mode))
		if got := problems(); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("mode %#o: %q, want %q", mode, got, want)
		}
	}
	must(t, os.Chmod(i.DataDir, 0o700))
	if os.Geteuid() != 0 {
		return // only root can give files away
	}
	owned, err := os.Stat(i.DataDir)
	must(t, err)
	was := owned.Sys().(*syscall.Stat_t)
	for _, file := range []string{i.DataDir, i.DataDir + "/global"} {
		must(t, os.Chown(file, 0, 0))
		want := file + " belongs to root and not to " + i.SystemUser + ", the user that PostgreSQL runs as; as root, run 'cd -P " + i.DataDir +
			` && test "$PWD" = ` + i.DataDir + " && chown -R " + i.SystemUser + ": .'"
		if got := problems(); !strings.Contains(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
		must(t, os.Chown(file, int(was.Uid), int(was.Gid)))
	}
	if got := problems(); got != "" {
		t.Errorf("got the problems %q, want none", got)
	}

	// PostgreSQL's user can replace conf.d with a link, also after the message was printed.
	confD, rootsFolder := filepath.Join(filepath.Dir(i.ConfigFile), "conf.d"), filepath.Join(filepath.Dir(i.ConfigFile), "root")
	must(t, os.Chown(confD, 0, 0))
	_, remedy, _ := strings.Cut(problems(), "'")
	remedy = strings.TrimSuffix(remedy, "'")
	must(t, exec.Command("sh", "-c", remedy).Run())
	if got := problems(); got != "" {
		t.Errorf("got the problems %q after %q, want none", got, remedy)
	}
	must(t, os.Mkdir(rootsFolder, 0o755))
	must(t, os.RemoveAll(confD))
	must(t, os.Symlink(rootsFolder, confD))
	if exec.Command("sh", "-c", remedy).Run() == nil {
		t.Errorf("%q follows a link", remedy)
	}
	if got := problems(); !strings.Contains(got, confD+" is a symbolic link") || strings.Contains(got, "chown") {
		t.Errorf("got the problems %q, want the link and no chown", got)
	}
}

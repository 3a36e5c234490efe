package membership

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

func TestFilesThatAreNotSyncedAreNoObstacle(t *testing.T) {
	for mode, obstacles := range map[uint32]int{syscall.S_IFSOCK: 0, syscall.S_IFIFO: 0, syscall.S_IFREG: 1} {
		dir := t.TempDir()
		must(t, syscall.Mknod(filepath.Join(dir, "app"), mode|0o600, 0))
		if found, err := ownFiles([]config.Folder{{Path: dir}}); err != nil || len(found) != obstacles {
			t.Errorf("mode %#o: got %q, %v; want %d obstacles", mode, found, err, obstacles)
		}
	}
}

func TestIgnoredNamesAreNoObstacle(t *testing.T) {
	for name, obstacles := range map[string]int{"admin/.bash_logout": 0, "a.tmp": 0, "anna/a.tmp": 0, "anna/admin/x": 1, "anna/notes": 1, "notes": 1} {
		dir := t.TempDir()
		must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(name)), 0o755))
		must(t, os.WriteFile(filepath.Join(dir, name), nil, 0o644))
		if found, err := ownFiles([]config.Folder{{Path: dir, Ignore: []string{"/admin", "*.tmp"}}}); err != nil || len(found) != obstacles {
			t.Errorf("%s: got %q, %v; want %d obstacles", name, found, err, obstacles)
		}
	}
}

// An included file may belong in the folder, where it would be an obstacle before the join.
func TestAMissingIncludeIsNoObstacle(t *testing.T) {
	folders := []config.Folder{{Path: t.TempDir(), Ignore: []string{"#include patterns.txt"}}}
	if found, err := ownFiles(folders); err != nil || len(found) != 0 {
		t.Errorf("an empty folder: got %q, %v", found, err)
	}
	must(t, os.WriteFile(filepath.Join(folders[0].Path, "notes"), nil, 0o644))
	if found, err := ownFiles(folders); err != nil || len(found) != 1 {
		t.Errorf("a folder with a file: got %q, %v; want an obstacle", found, err)
	}
}

func TestAWrongAddressIsNotAPortInUse(t *testing.T) {
	var h node.Host
	h.Record.Node.Address = "203.0.113.77"
	problems := freePorts(&h, h.Config.Ports())
	if len(problems) != 1 || !strings.Contains(problems[0].Error(), "lacks the address 203.0.113.77") {
		t.Errorf("got %v", problems)
	}
}

func TestAnAliasIsRefused(t *testing.T) {
	for _, c := range []struct {
		listed, name string
		refused      bool
	}{
		{"sshd.service", "ssh.service", true},
		{"ssh.service", "ssh.service", false},
		{"ssh", "ssh.service", false},
		{"ssh.service", "", false}, // dev mode has no aliases
	} {
		if err := checkNoAlias(c.listed, services.Definition{Name: c.name}); (err != nil) != c.refused {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

func TestCheckTrigger(t *testing.T) {
	listed := config.Services{Always: []string{"clean.timer"}, Leader: []string{"bill.timer", "mail.socket", "mail", "app.target"}}
	for _, c := range []struct {
		unit   string
		is     services.Definition
		advice string
	}{
		{"bill.timer", services.Definition{}, ""},
		{"bill.timer", services.Definition{Persistent: true}, "remove Persistent="},
		{"bill.timer", services.Definition{Leaves: []string{"bill.service"}}, "add PartOf=bill.timer"},
		{"app.target", services.Definition{Leaves: []string{"queue@1.service"}}, "add PartOf=app.target"},
		{"app.target", services.Definition{Leaves: []string{"postgresql.service", "postgresql@15-main.service", "clean.timer"}}, ""},
		{"mail.socket", services.Definition{Leaves: []string{"mail.service"}}, ""},
		{"clean.timer", services.Definition{Leaves: []string{"clean.service"}, Persistent: true}, ""},
	} {
		err := checkTrigger(c.unit, c.is, listed, "postgresql@15-main")
		if (err != nil) != (c.advice != "") || err != nil && !strings.Contains(err.Error(), c.advice) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

func TestAnAlwaysUnitMustNotStartALeaderUnit(t *testing.T) {
	listed := config.Services{Always: []string{"web", "cache"}, Leader: []string{"worker", "store.service"}}
	for _, c := range []struct {
		unit, wants string
		refused     bool
	}{
		{"web", "worker.service", true},
		{"web", "store.service", true},
		{"web", "cache.service", false},
		{"worker", "store.service", false},
		{"worker", "web.service", false},
	} {
		err := checkWants(c.unit, services.Definition{Wants: []string{"sysinit.target", c.wants}}, listed)
		if (err != nil) != c.refused {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// Debian's jabberd.service is disabled, but its enabled daemons start it.
func TestAnEnabledUnitMustNotStartALeaderUnit(t *testing.T) {
	listed := config.Services{Always: []string{"web"}, Leader: []string{"chat", "store"}}
	define := func(_ context.Context, unit string) (services.Definition, error) {
		return services.Definition{Enabled: unit != "manual.service"}, nil
	}
	for _, c := range []struct{ unit, starters, advice string }{
		{"chat", "sm.service c2s.service manual.service sm.service", "disable c2s.service sm.service'"},
		{"chat", "chat.socket", "disable chat.socket'"},
		{"chat", "manual.service", ""},
		{"chat", "store.service", ""},
		{"web", "nginx.service", ""},
	} {
		err := checkStarters(t.Context(), define, c.unit, services.Definition{Starters: strings.Fields(c.starters)}, listed)
		if (err != nil) != (c.advice != "") || err != nil && !strings.Contains(err.Error(), c.advice) {
			t.Errorf("%+v: got %v", c, err)
		}
	}
}

// A unit with WantedBy= on a leader unit counts as enabled, but no boot starts it.
func TestAUnitThatOnlyLeaderUnitsStartMayNeedOne(t *testing.T) {
	listed := config.Services{Always: []string{"web"}, Leader: []string{"app.target", "store"}}
	starters := map[string]string{
		"sidecar.service":   "store.service",
		"worker.service":    "app.target mailer.service",
		"mailer.service":    "app.target worker.service",
		"both.service":      "app.target multi-user.target",
		"multi-user.target": "both.service",
		"proxy.service":     "web.service",
		"web.service":       "store.service",
	}
	define := func(_ context.Context, unit string) (services.Definition, error) {
		return services.Definition{Enabled: true, Starters: strings.Fields(starters[unit])}, nil
	}
	for starter, refused := range map[string]bool{"sidecar.service": false, "worker.service": false, "both.service": true, "proxy.service": true} {
		err := checkStarters(t.Context(), define, "store", services.Definition{Starters: []string{starter}}, listed)
		if (err != nil) != refused {
			t.Errorf("%s: got %v", starter, err)
		}
	}
}

func TestCheckContainers(t *testing.T) {
	d := services.Definition{Command: []string{"/usr/bin/docker", "compose", "up"}, Dir: "/srv/shop"}
	restarting := []services.Container{{Name: "portainer", Policy: "always"}, {Name: "shop-worker-1", Policy: "always", Project: "/srv/shop"}}
	if err := checkContainers("shop", d, restarting[:1]); err != nil {
		t.Errorf("another program's container is refused: %v", err)
	}
	if err := checkContainers("shop", d, restarting); err == nil || !strings.Contains(err.Error(), "--restart no shop-worker-1") {
		t.Errorf("got %v, want a refusal that names the container", err)
	}
}

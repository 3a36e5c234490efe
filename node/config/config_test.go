package config

import (
	"errors"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func load(t *testing.T, text string) (Config, string, error) {
	t.Helper()
	root := t.TempDir()
	write(t, Paths(root).Config, text)
	c, err := Load(root)
	return c, root, err
}

func TestLoadFillsInDefaultsUnderTheRoot(t *testing.T) {
	c, root, err := load(t, "node: {name: alpha, address: 10.0.0.1}\nfiles: [{path: /srv/app}]\nservices: {always: [web.service]}\n")
	if err != nil {
		t.Fatal(err)
	}
	if c.Node.Kind != cluster.Manager || c.Postgres.Port != 5432 || c.StatusPort() != 8008 || c.APIPort() != 8009 || c.Services.Manager != "systemd" {
		t.Errorf("defaults are missing: %+v", c)
	}
	debian := DebianPostgres(InstalledPostgres())
	if c.Postgres.DataDir != filepath.Join(root, debian.DataDir) || c.Files[0].Path != filepath.Join(root, "srv/app") {
		t.Errorf("not under the root: %s, %s", c.Postgres.DataDir, c.Files[0].Path)
	}
	if c.Postgres.BinDir != debian.BinDir {
		t.Errorf("the machine's binaries moved to %s", c.Postgres.BinDir)
	}
}

// A viewer of the dashboard can see this error.
func TestLoadQuotesNoSecret(t *testing.T) {
	for _, text := range []string{
		"alerts:\n  webhooks:\n    - url: https://example.org/SECRET\n  hook: x\n",
		"alerts: {hooks: [https://example.org/SECRET]}",
		"alerts: {webhooks: [{https://example.org/SECRET}]}",
		"alerts:\n  repeat: 1h\n    - https://SECRET/SECRET\n",
		"alerts: {mail: {server: 'smtp://anna:SECRET@example.org:587'}}",
		"services: {leader: [a], checks: [{unit: a, command: ['curl -u anna:SECRET localhost']}]}",
	} {
		if _, _, err := load(t, text); err == nil || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

func TestLoadNamesWhatIsWrong(t *testing.T) {
	for name, c := range map[string]struct{ text, want string }{
		"unknown key":             {"node:\n  name: alpha\n  colour: red\n", "[3:3] unknown field \"colour\""},
		"wrong type":              {"postgres:\n  port: many\n", "[2:9]"},
		"not YAML":                {"node: {name: alpha\n", "[1:"},
		"bad name":                {"node: {name: Alpha_1}\n", "node.name"},
		"host name as address":    {"node: {address: alpha.example}\n", "node.address"},
		"unknown kind":            {"node: {kind: walker}\n", "node.kind"},
		"a clone's rate in bytes": {"postgres: {clone_mb_per_second: 500000}\n", "postgres.clone_mb_per_second"},
		"unknown manager":         {"services: {manager: init.d}\n", "services.manager"},
		"relative folder":         {"files: [{path: srv/app}]\n", "absolute"},
		"folder with our keys":    {"files: [{path: /etc}]\n", "overlaps /etc/understudy"},
		"folder in /tmp":          {"files: [{path: /tmp/uploads}]\n", "private /tmp"},
		"folder in /var/tmp":      {"files: [{path: /var/tmp/}]\n", "private /var/tmp"},
		"folder in a folder":      {"files: [{path: /srv/app}, {path: /srv/app/cache}]\n", "overlaps /srv/app"},
		"address without length":  {"address: 10.0.0.100\n", "such as 10.0.0.100/24"},
		"address of a network":    {"address: 10.0.0.0/24\n", "such as 10.0.0.100/24"},
		"address of the node":     {"address: 10.0.0.1/24\nnode: {address: 10.0.0.1}\n", "also node.address"},
		"command, no address":     {"address_command: /bin/move\n", "set address too"},
		"relative command":        {"address: fd00::100/64\naddress_command: move\n", "absolute"},
		"no port":                 {"status: {listen: localhost}\n", "status.listen"},
		"port out of range":       {"api: {listen: ':70000'}\n", "api.listen"},
	} {
		if _, _, err := load(t, c.text); err == nil || !strings.Contains(err.Error(), c.want) || !strings.Contains(err.Error(), "understudy.yaml") {
			t.Errorf("%s: %v, want the file and %q", name, err, c.want)
		}
	}
}

func TestLoadWithoutAFile(t *testing.T) {
	if _, err := Load(t.TempDir()); !errors.Is(err, fs.ErrNotExist) || !strings.Contains(err.Error(), "docs/guides/install.md") {
		t.Errorf("%v does not say what to do", err)
	}
}

func TestListenOn(t *testing.T) {
	for listen, want := range map[string]string{":8008": "10.0.0.1:8008", "0.0.0.0:8008": "0.0.0.0:8008", "[::1]:80": "[::1]:80"} {
		if got := ListenOn("10.0.0.1", listen); got != want {
			t.Errorf("%s: %s, want %s", listen, got, want)
		}
	}
}

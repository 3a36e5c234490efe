package membership

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/coreos/go-systemd/v22/unit"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/pgrepl"
)

// The drop-in has the host's paths, and its removal leaves nothing behind.
func TestPostgresDropIn(t *testing.T) {
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	plain, err := packaging.Unit(packaging.PostgresDropIn)
	if err != nil {
		t.Fatal(err)
	}
	if same, err := adaptDropIn(plain, config.DebianPostgres(15)); err != nil || same != plain {
		t.Errorf("on Debian 12 the text changes: %v\n%s", err, same)
	}
	h.Config.Postgres = config.Postgres{
		BinDir: "/opt/pg/bin", DataDir: "/srv/pg/data", ConfigFile: "/srv/pg/conf/postgresql.conf", User: "pg", Unit: "postgresql@16-own",
	}
	for range 2 {
		if err := installPostgresDropIn(h); err != nil {
			t.Fatal(err)
		}
	}
	file := filepath.Join(h.Layout.Units, "postgresql@16-own.service.d/understudy.conf")
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	options, err := unit.DeserializeOptions(strings.NewReader(string(text)))
	if err != nil {
		t.Fatal(err)
	}
	u := map[string]string{} // the last value of each setting
	for _, o := range options {
		u[o.Name] = o.Value
	}
	if got := u["ExecStart"]; got != "/usr/bin/flock --shared --nonblock --no-fork /srv/pg/data.lock /opt/pg/bin/postgres -D /srv/pg/data -c config_file=/srv/pg/conf/postgresql.conf "+strings.Join(pgrepl.CommandLine(), " ") || u["User"] != "pg" || u["Group"] != "pg" {
		t.Errorf("%s as %s:%s", got, u["User"], u["Group"])
	}
	for _, left := range []string{"/15/", "/var/lib/postgresql", "/etc/postgresql", "=postgres\n"} {
		if strings.Contains(string(text), left) {
			t.Errorf("%q is left:\n%s", left, text)
		}
	}
	for range 2 {
		if err := uninstallDropIns(h); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := os.Stat(filepath.Dir(file)); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the folder is left: %v", err)
	}
	h.Config.Postgres.DataDir = "/srv/my data"
	if err := installPostgresDropIn(h); err == nil {
		t.Error("a path with a space was written into a unit file")
	}
}

// systemd reads only one drop-in of a name, and prefers the one in /etc/systemd/system.
func TestNothingHidesPostgresDropIn(t *testing.T) {
	t.Setenv("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/nonexistent") // never reload this machine's systemd
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	h.Config.Postgres = config.DebianPostgres(15)
	hiding := filepath.Join(h.Layout.Root, "etc/systemd/system/postgresql@15-main.service.d/understudy.conf")
	wantGone := func(after string) {
		t.Helper()
		if _, err := os.Stat(filepath.Dir(hiding)); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("the folder is left after %s: %v", after, err)
		}
	}
	touch(t, hiding)
	if err := installPostgresDropIn(h); err != nil {
		t.Fatal(err)
	}
	wantGone("installPostgresDropIn")
	touch(t, hiding)
	if renewed, err := RenewPostgresDropIn(t.Context(), h); !renewed {
		t.Errorf("the drop-in was not renewed: %v", err)
	}
	wantGone("RenewPostgresDropIn")
	touch(t, hiding)
	if err := uninstallDropIns(h); err != nil {
		t.Fatal(err)
	}
	wantGone("uninstallDropIns")
}

// A dev node has a unit of its own.
func TestPostgresDropInOfDevNode(t *testing.T) {
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	h.Config.Services.Manager = "exec"
	if err := installPostgresDropIn(h); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(h.Layout.Units); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("something was written: %v", err)
	}
}

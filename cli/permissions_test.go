package cli

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// The user understudy can write the host's record, which selects PostgreSQL's unit.
func TestForgedRecordGetsNoOtherDatabase(t *testing.T) {
	layout := config.Paths(t.TempDir())
	dropIn := filepath.Join(layout.Units, "postgresql@15-main.service.d/understudy.conf")
	if err := errors.Join(os.MkdirAll(filepath.Dir(dropIn), 0o755), os.WriteFile(dropIn, nil, 0o644)); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		version       int
		member, fails bool
	}{{version: 15, member: true}, {version: 16, member: true, fails: true}, {version: 16}} {
		h := &node.Host{Config: config.Defaults(), Layout: layout}
		h.Config.Postgres = config.DebianPostgres(c.version)
		h.Record = node.Record{Member: c.member, Node: cluster.Node{Name: "a", Kind: cluster.Manager}}
		err := installPermissions(urfave.NewContext(&urfave.App{Writer: io.Discard}, nil, nil), h)
		if (err != nil) != c.fails {
			t.Errorf("%+v: the error is %v", c, err)
		}
		// A member keeps the right to stop its own database.
		rule, _ := os.ReadFile(layout.Polkit())
		if strings.Contains(string(rule), "postgresql@16") || c.member && !strings.Contains(string(rule), "postgresql@15") {
			t.Errorf("%+v: the rule is\n%s", c, rule)
		}
	}
}

// A daemon may restart during an upgrade, before the package has moved the drop-in.
func TestDropInOfFormerVersionCounts(t *testing.T) {
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	h.Config.Postgres = config.DebianPostgres(15)
	file := filepath.Join(h.Layout.Root, "etc/systemd/system/postgresql@15-main.service.d/understudy.conf")
	if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644), h.CheckPostgresManaged()); err != nil {
		t.Error(err)
	}
}

func TestDoctorNamesMissingDropIn(t *testing.T) {
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	h.Config.Postgres = config.DebianPostgres(15)
	h.Record.Node.Kind = cluster.Manager
	err := checkDaemons(t.Context(), h)
	if !errors.Is(err, node.ErrUnmanagedPostgres) || !strings.Contains(err.Error(), h.PostgresDropIn()+" && understudy install-permissions") {
		t.Errorf("the error is %v", err)
	}
}

// A leader unit must not run on a runner, whatever its record says.
func TestOnlyManagersMayStartLeaderUnits(t *testing.T) {
	for _, c := range []struct {
		kind   cluster.Kind
		dropIn bool
		want   string
	}{
		{cluster.Manager, true, `["start","stop","kill","reset-failed"]`},
		{cluster.Manager, false, `["stop","kill"]`},
		{cluster.Runner, false, `["stop","kill"]`},
	} {
		h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
		h.Config.Postgres = config.DebianPostgres(15)
		h.Config.Services.Leader = []string{"worker.service"}
		h.Record.Node = cluster.Node{Name: "a", Kind: c.kind}
		if file := h.PostgresDropIn(); c.dropIn {
			if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, nil, 0o644)); err != nil {
				t.Fatal(err)
			}
		}
		err := installPermissions(urfave.NewContext(&urfave.App{Writer: io.Discard}, nil, nil), h)
		rule, _ := os.ReadFile(h.Layout.Polkit())
		if err != nil || !strings.Contains(strings.Join(strings.Fields(string(rule)), ""), `"worker.service":`+c.want) {
			t.Errorf("%+v: the error is %v, and the rule is\n%s", c, err, rule)
		}
	}
}

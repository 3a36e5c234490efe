package cli

import (
	"fmt"
	"os"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
)

func permissionsCommand() *urfave.Command {
	return &urfave.Command{
		Name:  "install-permissions",
		Usage: "allow the daemons to start and stop the units in understudy.yaml, and no others",
		Description: "Writes a polkit rule, and lets file-sync and config-helper write to the paths in understudy.yaml. After an upgrade it also\n" +
			"updates the drop-in for PostgreSQL's unit. handler-runner's unit runs this command as root at every start,\n" +
			"so restarting that unit is enough after you change the services in understudy.yaml.\n\nExample:\n  sudo understudy install-permissions",
		Action: func(c *urfave.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			h, err := openHost(c)
			if err != nil {
				return err
			}
			if err := installPermissions(c, h); err != nil {
				return err
			}
			restart, err := membership.PermitFolders(c.Context, h)
			if err != nil {
				return err
			}
			if restart {
				fmt.Fprintln(out(c), "file-sync may write to the folders of understudy.yaml after 'systemctl restart understudy-file-sync'")
			}
			if err := membership.PermitConfig(c.Context, h); err != nil {
				return err
			}
			renewed, err := membership.RenewPostgresDropIn(c.Context, h)
			if renewed {
				fmt.Fprintf(out(c), "updated the drop-in of %s\n", h.Config.Postgres.Unit)
			}
			return err
		},
	}
}

func installPermissions(c *urfave.Context, h *node.Host) error {
	units := slices.Clone(h.Config.Services.Always)
	for _, check := range h.Config.Services.Checks {
		if socket := packaging.CheckCommandsSocket(check.User); check.User != "" && !slices.Contains(units, socket) {
			units = append(units, socket)
		}
	}
	for _, user := range h.Config.Jobs.Users() {
		units = append(units, packaging.JobsSocket(user))
	}
	// Only a manager may start the leader units. Root's drop-in proves the kind; the record does not.
	if h.Record.Node.Kind.HasDatabase() {
		if err := h.CheckPostgresManaged(); err == nil {
			units = append(units, h.Config.Postgres.Unit)
			units = append(units, h.Config.Services.Leader...)
		} else if h.Record.Member {
			return err // keep the old rule: a manager must not run without the right to fence
		}
	}
	for i, u := range units {
		units[i] = cluster.UnitName(u)
	}
	var configured []string
	for _, p := range h.EtcPaths() {
		for _, u := range p.Units() {
			configured = append(configured, cluster.UnitName(u))
		}
	}
	text, err := packaging.PolkitRule(units, h.Config.Services.Leader, configured)
	if err != nil {
		return err
	}
	file := h.Layout.Polkit()
	if now, err := os.ReadFile(file); err == nil && string(now) == text {
		return nil
	}
	if err := statefile.Install(file, []byte(text), 0o644); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s lets understudy's daemons start and stop %s\n", file, cluster.Plural(len(units), "unit"))
	return nil
}

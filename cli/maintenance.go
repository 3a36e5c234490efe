package cli

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

func maintenanceCommand() *urfave.Command {
	return &urfave.Command{
		Name: "maintenance", Usage: "leave the application to the operator; the database and the files stay protected",
		Subcommands: []*urfave.Command{
			{Name: "on", Usage: "let the operator stop and start a unit, or all units, without a failover or a restart", ArgsUsage: "[UNIT]",
				UsageText: "understudy cluster maintenance on [UNIT]\n\nexample: understudy cluster maintenance on notes-web.service",
				Action:    func(c *urfave.Context) error { return switchMaintenance(c, true) }},
			{Name: "off", Usage: "let understudy start and watch a unit, or all units, again", ArgsUsage: "[UNIT]",
				UsageText: "understudy cluster maintenance off [UNIT]\n\nexample: understudy cluster maintenance off",
				Action:    func(c *urfave.Context) error { return switchMaintenance(c, false) }},
		},
	}
}

// switchMaintenance stores the change, and waits until all members have seen it. A repeated command
// waits too, because its caller is about to stop units.
func switchMaintenance(c *urfave.Context, on bool) error {
	unit, err := optionalUnit(c)
	if err != nil {
		return err
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	if err := checkNoRestore(o.view); err != nil {
		return err
	}
	known := o.units()
	isListed := slices.Contains(known, unit) || slices.Contains(m.host.Config.Services.Units(), unit)
	endsMaintenance := !on && o.view.Maintenance().Covers(unit) // the unit may have left the list since
	if unit != "" && !isListed && !endsMaintenance {
		return fmt.Errorf("%s is not under services in understudy.yaml; the units are: %s", unit, orDash(strings.Join(known, ", ")))
	}
	var now *cluster.Maintenance
	var refused error
	if err := registry.Retry(c.Context, func() error {
		return m.reg.Store.UpdateMaintenance(c.Context, func(old *cluster.Maintenance) *cluster.Maintenance {
			if on {
				now = old.With(unit, m.host.Record.Node.Name, time.Now())
			} else {
				now, refused = old.Without(unit)
			}
			return now
		})
	}); err != nil {
		return err
	}
	if refused != nil {
		return refused
	}
	message := now.String()
	if now.Equal(o.view.Maintenance()) {
		message += " already"
	} else if err := m.recordEvent(c.Context, cluster.EventMaintenance, message, nil); err != nil {
		return err
	}
	confirms := func(r cluster.Report) bool { return now.Equal(r.Maintenance) }
	late := m.unconfirmed(c.Context, o.view, slices.Sorted(maps.Keys(o.view.Nodes)), confirms)
	if active, ok := o.view.Active(); ok && slices.Contains(late, active.Name) {
		return fmt.Errorf("%s, but the active node %s has not confirmed it; repeat this command", message, active.Name)
	}
	if len(late) > 0 {
		message += "; these nodes have not confirmed it yet: " + strings.Join(late, ", ")
	}
	fmt.Fprintln(out(c), message)
	return nil
}

// optionalUnit returns the full name of the unit that is the command's only argument, or "".
func optionalUnit(c *urfave.Context) (string, error) {
	args, err := parseArgs(c)
	switch {
	case err != nil:
		return "", err
	case len(args) > 1 || slices.Contains(args, ""):
		return "", usageWithHelp(c, "give one unit, or none for all units")
	case len(args) == 1:
		return cluster.UnitName(args[0]), nil
	}
	return "", nil
}

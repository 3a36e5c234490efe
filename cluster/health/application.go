package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
)

func (j *judge) application(n Node) {
	severity, remedy := j.severityOn(n), "See 'understudy cluster nodes get "+n.Name+"', and the unit's journal."
	checks := n.Report.Checks.Outside(j.View.Maintenance())
	first, checkFails := checks.First(cluster.AppFailing)
	if checkFails {
		j.add(Application, n.Name, severity, remedy, "on %s, %s", n.Name, first.Failure()).addCauses("check " + first.Name)
	}
	// If all units run, "services" only repeats a failing check. That is no cause of its own.
	output, fails := n.Failure(cluster.CheckServices)
	if fails && !slices.ContainsFunc(checks, func(c cluster.AppCheck) bool {
		return c.Status == cluster.AppFailing && strings.HasPrefix(output, cluster.AppCheck{Name: c.Name}.Failure())
	}) {
		j.add(Application, n.Name, severity, remedy, "on %s, %s", n.Name, output).addCauses("units")
	}
	for _, c := range checks {
		if c.Status == cluster.AppFailing {
			j.add(Application, n.Name, Warning, remedy, "on %s, %s", n.Name, c.Failure()).addCauses("check " + c.Name)
		}
	}
	for _, u := range limitList(n.Report.Services) {
		if u.Leader && u.Running == cluster.Yes && n.Report.State == cluster.Standby {
			j.add(Application, n.Name, Warning, "Stop or kill the unit there. 'journalctl -u understudy-handler-runner' says why it still runs.",
				"the leader unit %s still runs on the standby %s", u.Name, n.Name).addCauses("running " + u.Name)
		}
	}
}

// units compares the units of a manager, and their checks, with those of the active node.
func (j *judge) units(n Node) {
	active := j.Node(j.active)
	if n.Kind != cluster.Manager || !active.Online {
		return
	}
	if here, there := listUnits(n), listUnits(active); here != there {
		j.add(Config, n.Name, Warning, "Make services: the same in understudy.yaml of all managers. "+
			"Then restart understudy-handler-runner and understudy-check-runner.",
			"%s lists other units than %s, so a failover would change what runs: %s instead of %s", n.Name, j.active, here, there).addCauses("units")
	}
	if here, there := listChecks(n), listChecks(active); !slices.Equal(here, there) {
		j.add(Config, n.Name, Warning, "List the same checks under services: in understudy.yaml of all managers. "+
			"Then run 'understudy install-permissions', and restart understudy-check-runner.",
			"%s has other checks than %s, so a hand-over may choose a broken node: %q instead of %q", n.Name, j.active, here, there).addCauses("checks")
	}
}

// listChecks describes the application checks of a node, sorted. It leaves out what they probe,
// because a URL or a command may depend on the host.
func listChecks(n Node) (checks []string) {
	for _, c := range n.Report.Checks {
		text := c.Name + " of " + c.Unit
		if c.Alarm {
			text += " (alarm only)"
		}
		checks = append(checks, text)
	}
	slices.Sort(checks)
	return checks
}

// listUnits describes the units of a node, whatever their order in understudy.yaml.
func listUnits(n Node) string {
	var always, leader []string
	for _, u := range n.Report.Services {
		if u.Leader {
			leader = append(leader, u.Name)
		} else {
			always = append(always, u.Name)
		}
	}
	slices.Sort(always)
	slices.Sort(leader)
	return fmt.Sprintf("always %v and leader %v", always, leader)
}

// leaderUnits reports the leader units that a standby could not start. A program that is missing on
// the active node too is only hidden from check-runner.
func (j *judge) leaderUnits(n Node) {
	there := j.Node(j.active).Report.Programs
	if n.Kind != cluster.Manager || n.Name == j.active {
		return
	}
	for _, unit := range j.View.Maintenance().Outside(limitList(slices.Sorted(maps.Keys(n.Report.Programs)))) {
		switch program := n.Report.Programs[unit]; {
		case program == cluster.ProgramMasked:
			j.add(Config, n.Name, Warning, "Run 'systemctl unmask' there for that unit. understudy keeps it stopped on a standby.",
				"the leader unit %s is masked on %s, so it would not start after a failover", unit, n.Name).addCauses(unit)
		case program == cluster.ProgramNoUnit, program == cluster.ProgramMissing && there[unit] != "" && there[unit] != program:
			j.add(Config, n.Name, Warning, "Install it there as on "+j.active+", and run 'systemctl daemon-reload'.",
				"%s lacks the leader unit %s or its program, so it would not start after a failover", n.Name, unit).addCauses(unit)
		}
	}
}

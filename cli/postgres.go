package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

func postgresCommand() *urfave.Command {
	return &urfave.Command{
		Name: "postgres", Usage: "change PostgreSQL's settings on all managers",
		Subcommands: []*urfave.Command{
			{Name: "show", Usage: "show the cluster's settings, and their value on each manager",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(showSettings),
				UsageText: "understudy postgres show [--json]\n\nexample: understudy postgres show"},
			{Name: "set", Usage: "change settings; an empty value removes one", ArgsUsage: "NAME=VALUE...", Action: setSettings,
				Flags: []urfave.Flag{dryRunFlag(), timeoutFlag(10 * time.Minute),
					&urfave.BoolFlag{Name: "restart", Usage: "then run 'postgres restart'"}},
				UsageText: "understudy postgres set [--dry-run] [--restart] NAME=VALUE...\n\n" +
					"example: understudy postgres set max_connections=300 work_mem=16MB --restart"},
			{Name: "restart", Usage: "restart the servers that have a pending setting: each standby, then the active node by a hand-over",
				Flags: []urfave.Flag{timeoutFlag(10 * time.Minute)}, Action: onManager(restartServers),
				UsageText: "understudy postgres restart\n\nexample: understudy postgres restart"},
		},
	}
}

func dryRunFlag() urfave.Flag {
	return &urfave.BoolFlag{Name: "dry-run", Usage: "only check the values, and show what would change"}
}

// printDryRun shows the changes of a dry run.
func printDryRun(w io.Writer, changes []cluster.OptionChange) {
	for _, change := range changes {
		fmt.Fprintln(w, change)
	}
	fmt.Fprintf(w, "The values are valid, and would make %s. Nothing was changed.\n", cluster.Plural(len(changes), "change"))
}

func showSettings(c *urfave.Context, m *member, _ []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	wanted, managers := o.view.Info.Postgres, o.view.Managers()
	names, reports := slices.Collect(maps.Keys(wanted)), map[string]cluster.SettingsReport{}
	for _, name := range managers {
		reports[name] = o.snapshot.Node(name).Report.Settings
		names = append(names, reports[name].PendingRestart...)
	}
	slices.Sort(names)
	var lines [][]string
	for _, setting := range slices.Compact(names) {
		line := []string{setting, orDash(wanted[setting])}
		for _, name := range managers {
			value := orDash(reports[name].Values[setting])
			if slices.Contains(reports[name].PendingRestart, setting) {
				value += " (pending restart)"
			}
			line = append(line, value)
		}
		lines = append(lines, line)
	}
	return show(c, map[string]any{"settings": cluster.PostgresSettings{}.With(wanted), "nodes": reports}, func(w io.Writer) {
		table(w, "SETTING CLUSTER "+strings.Join(managers, " "), lines)
		for _, name := range managers {
			if problem := reports[name].Problem; problem != "" {
				fmt.Fprintf(w, "\nOn %s: %s\n", name, problem)
			}
		}
	})
}

func parseSettings(c *urfave.Context) (cluster.PostgresSettings, error) {
	args, err := parseArgs(c)
	if err != nil {
		return nil, err
	}
	if len(args) == 0 {
		return nil, usageWithHelp(c, "give at least one NAME=VALUE")
	}
	settings := cluster.PostgresSettings{}
	for _, arg := range args {
		name, value, ok := strings.Cut(arg, "=")
		if !ok || name == "" {
			return nil, usagef("%q is not of the form NAME=VALUE", arg)
		}
		settings[strings.ToLower(name)] = value
	}
	return settings, nil
}

func setSettings(c *urfave.Context) error {
	settings, err := parseSettings(c)
	if err != nil {
		return err
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	ctx, cancel := withTimeout(c)
	defer cancel()
	view, err := m.view(ctx)
	if err != nil {
		return err
	}
	wanted := view.Info.Postgres.With(settings)
	if err := m.host.Helper().CheckShared(ctx, wanted); err != nil {
		return err
	}
	changes := cluster.DiffOptions("", view.Info.Postgres, wanted)
	if c.Bool("dry-run") {
		printDryRun(out(c), changes)
		return nil
	}
	if len(changes) > 0 {
		if err := registry.Retry(ctx, func() error { return m.reg.Store.SetPostgres(ctx, settings) }); err != nil {
			return err
		}
		if err := m.recordEvent(ctx, cluster.EventSettings, "PostgreSQL's "+revision{Changes: changes}.String(), changes); err != nil {
			return err
		}
	}
	if late := m.unconfirmed(ctx, view, view.Managers(), func(r cluster.Report) bool {
		return r.Settings.Known && maps.Equal(r.Settings.Applied, wanted)
	}); len(late) > 0 {
		warnf(c, "these nodes have not applied the settings yet, and will when they can: %s", strings.Join(late, ", "))
	}
	if c.Bool("restart") {
		if err := restartServers(c, m, nil); err != nil {
			return err
		}
	}
	return showSettings(c, m, nil)
}

// restartServers restarts the standbys first, because some settings must never be lower there than
// on the primary. It stops at the first server that does not come back, and may be repeated.
func restartServers(c *urfave.Context, m *member, _ []string) error {
	ctx, cancel := withTimeout(c)
	defer cancel()
	o, err := m.overview(ctx)
	if err != nil {
		return err
	}
	from, err := active(o.view)
	if err != nil {
		return err
	}
	isPending := func(name string) bool { return len(o.snapshot.Node(name).Report.Settings.PendingRestart) > 0 }
	standbys, p := o.snapshot.Standbys(), newProgress(c)
	if !slices.ContainsFunc(o.view.Managers(), isPending) {
		fmt.Fprintln(c.App.ErrWriter, "No server that answers needs a restart.")
		return nil
	}
	if len(standbys) == 0 {
		return errors.New("no standby streams, so a restart would be an outage; bring one back, or pause the cluster and restart PostgreSQL yourself")
	}
	for _, name := range o.view.Managers() {
		if o.snapshot.Node(name).Online && name != from.Name && !slices.Contains(standbys, name) {
			return fmt.Errorf("%s does not stream, perhaps because of a setting; fix that before another server stops", name)
		}
	}
	for _, name := range slices.DeleteFunc(standbys, func(name string) bool { return !isPending(name) }) {
		if err := p.run("restart PostgreSQL on "+name, func() error {
			if err := m.peers.RestartPostgres(ctx, o.view.Nodes[name]); err != nil {
				return err
			}
			return m.waitForRestart(ctx, o.view.Nodes[name])
		}); err != nil {
			return err
		}
	}
	if !isPending(from.Name) {
		return nil
	}
	return p.run("hand over from "+from.Name+", and restart PostgreSQL there", func() error {
		request := api.SetActiveRequest{Why: handOverReason() + ", to restart PostgreSQL", Check: true}
		// A standby that has just restarted needs a moment to be eligible.
		if err := wait.RetryIf(ctx, 200*time.Millisecond, confirmTimeout, func(error) bool { return true }, func() error {
			return m.peers.SetActive(ctx, from, request)
		}); err != nil {
			return err
		}
		request.Check = false
		if err := m.peers.SetActive(ctx, from, request); err != nil {
			return err
		}
		return m.waitForRestart(ctx, from)
	})
}

// restartTimeout is how long a server may take to stream again.
const restartTimeout = 2 * time.Minute

// waitForRestart waits until a node streams, and has no pending setting.
func (m *member) waitForRestart(ctx context.Context, n cluster.Node) error {
	ctx, cancel := context.WithTimeout(ctx, restartTimeout)
	defer cancel()
	if err := wait.Until(ctx, 200*time.Millisecond, func() (bool, error) {
		r, err := m.peers.Report(ctx, n)
		return err == nil && r.Role() == cluster.RoleStandby && r.Settings.Known && len(r.Settings.PendingRestart) == 0, nil
	}); err != nil {
		return fmt.Errorf("%s does not stream with the new settings: %w; see PostgreSQL's log there. If it cannot start, take the setting back now: "+
			"the other servers would not start with it either", n.Name, err)
	}
	return nil
}

package cli

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/registry"
)

// nodeRow is one line of nodes list, and one object of its JSON.
type nodeRow struct {
	Name     string            `json:"name"`
	HostIP   string            `json:"host_ip"`
	Kind     cluster.Kind      `json:"kind"`
	State    string            `json:"state"`
	Checks   map[string]string `json:"checks"`
	LagBytes *int64            `json:"lag_bytes"` // null: not known
	Timeline wal.Timeline      `json:"timeline"`
	Epoch    cluster.Epoch     `json:"epoch"`
	Version  string            `json:"version"`
	Options  cluster.Options   `json:"options"`
	Files    filesRow          `json:"files"`
	Config   []configRow       `json:"config,omitempty"`
	Warning  string            `json:"warning,omitempty"` // why elections avoid it

	PendingRestart []string `json:"pending_restart,omitempty"` // settings of PostgreSQL
	appRow

	Address cluster.AddressReport `json:"address,omitzero"` // the cluster's

	Position wal.Position `json:"position,omitzero"` // where its WAL ends
}

// columns lists the health columns of nodes list, each with the Consul checks that it sums up.
var columns = []column{
	{"consul", []cluster.Check{cluster.SerfHealth}},
	{"services", []cluster.Check{cluster.CheckServices}},
	{"database", []cluster.Check{cluster.CheckPort, cluster.CheckAnswer, cluster.CheckRole, cluster.CheckStorage}},
	{"files", []cluster.Check{cluster.CheckFiles}},
	{"heartbeat", []cluster.Check{cluster.CheckHeartbeat}},
}

type column struct {
	name   string
	checks []cluster.Check
}

// checksOn returns the names of the column's checks that a kind of member has.
func (c column) checksOn(kind cluster.Kind) (names []string) {
	for _, check := range c.checks {
		if check.RunsOn(kind) {
			names = append(names, string(check))
		}
	}
	return names
}

func nodesCommand() *urfave.Command {
	return &urfave.Command{
		Name: "nodes", Usage: "list and manage the members of the cluster",
		Subcommands: []*urfave.Command{
			{Name: "list", Usage: "list all members with their state and health", Flags: []urfave.Flag{jsonFlag()}, Action: onMember(listNodes),
				UsageText: "understudy cluster nodes list [--json]\n\nexample: understudy cluster nodes list"},
			{Name: "get", Usage: "show one member with its options and the result of each check", ArgsUsage: "NAME",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(getNode, "NAME"),
				UsageText: "understudy cluster nodes get [--json] NAME\n\nexample: understudy cluster nodes get alpha"},
			{Name: "update", Usage: "change the options of one member; an empty value restores the cluster's value", ArgsUsage: "NAME",
				Flags: []urfave.Flag{optionsFlag()}, Action: updateNode,
				UsageText: "understudy cluster nodes update --options OPTIONS NAME\n\n" +
					"example: understudy cluster nodes update --options priority=200 alpha"},
			{Name: "remove", Usage: "remove a member permanently; an active node hands over first", ArgsUsage: "NAME",
				Flags: []urfave.Flag{
					&urfave.BoolFlag{Name: "force",
						Usage: "remove the node even if no other node can take over or has all commits, or if commits stop"},
					&urfave.BoolFlag{Name: "rotate-keys", Usage: "then replace the CA and the gossip key, for a host that is lost or not trusted"},
					skipFilesFlag(), timeoutFlag(120 * time.Second)},
				Action: onManager(removeNode, "NAME"),
				UsageText: "understudy cluster nodes remove [--force] [--rotate-keys] [--skip-files] NAME\n\n" +
					"--rotate-keys deletes all services in Consul's catalog but understudy's, also your own.\n\n" +
					"example: understudy cluster nodes remove gamma"},
			waitCommand(),
		},
	}
}

func listNodes(c *urfave.Context, m *member, _ []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	return show(c, o.rows, func(w io.Writer) {
		printNodes(w, o.rows)
		if a := o.address(); a != nil {
			fmt.Fprintln(w)
			printAddress(w, a)
		}
		if o.cutOff != "" {
			fmt.Fprintf(w, "\n%s is cut off from the majority, and shows what it last knew: %s.\n", m.host.Record.Node.Name, o.cutOff)
			if serving := o.snapshot.ServingMinority(); serving != "" {
				fmt.Fprintf(w, "AT RISK: writes on %s may be lost if the majority also accepts writes.\n", serving)
			}
		} else if _, err := o.active(); err != nil {
			fmt.Fprintln(w, "\nNo node is active at the moment.")
			printPositions(w, o.rows, o.view.Sync.Floor.Timeline)
		}
		if o.view.Paused() {
			fmt.Fprintln(w, "\nThe cluster is paused: automatic failover is off.")
		}
		if r := o.view.Restore(); r != nil {
			fmt.Fprintf(w, "\nNote: %s.\n", r)
		} else if m := o.view.Maintenance(); m != nil {
			fmt.Fprintf(w, "\nNote: %s; 'understudy cluster maintenance off' ends it.\n", m)
		}
	})
}

func printNodes(w io.Writer, rows []nodeRow) {
	heading := "NAME HOST_IP STATE"
	for _, col := range columns {
		heading += " " + strings.ToUpper(col.name)
	}
	var lines [][]string
	for _, r := range rows {
		line := []string{r.Name, r.HostIP, r.State}
		for _, col := range columns {
			line = append(line, orDash(r.Checks[col.name]))
		}
		lines = append(lines, append(line, bytesOf(r.LagBytes), formatTimeline(r.Timeline), orDash(r.Version)))
	}
	table(w, heading+" LAG TIMELINE VERSION", lines)
	for _, r := range rows {
		if r.Warning != "" {
			fmt.Fprintf(w, "\nElections avoid %s: %s.\n", r.Name, cluster.OneLine(r.Warning))
		}
		if len(r.PendingRestart) > 0 {
			fmt.Fprintf(w, "\nPending restart on %s, for %s; see 'understudy postgres show'.\n",
				r.Name, cluster.OneLine(strings.Join(r.PendingRestart, ", ")))
		}
	}
	printAppNotes(w, rows)
	printFileNotes(w, rows)
	printConfigNotes(w, rows)
}

// printPositions lists where the WAL of each manager ends. An operator needs that to force a
// promotion, and LAG is unknown while no node is active. Positions on different timelines have no
// order: a later one can come from a minority or an aborted promotion.
func printPositions(w io.Writer, rows []nodeRow, last wal.Timeline) {
	rows = slices.DeleteFunc(slices.Clone(rows), func(r nodeRow) bool { return !r.Kind.HasDatabase() })
	if slices.ContainsFunc(rows, func(r nodeRow) bool { return r.Position.LSN != 0 && r.Position.Timeline != last }) {
		fmt.Fprintf(w, "The last active node wrote on timeline %d. A node on another one may lack commits, whatever its position.\n", last)
		fmt.Fprintln(w, "The WAL of the managers ends here:")
	} else {
		slices.SortStableFunc(rows, func(a, b nodeRow) int { return cmp.Compare(b.Position.LSN, a.Position.LSN) })
		fmt.Fprintln(w, "The WAL of the managers ends here, with the one that is furthest ahead first:")
	}
	for _, r := range rows {
		end := "unknown"
		if r.Position.LSN != 0 {
			end = r.Position.String()
		}
		fmt.Fprintf(w, "  %s: %s\n", r.Name, end)
	}
}

func bytesOf(n *int64) string {
	if n == nil {
		return "-"
	}
	return cluster.FormatBytes(*n)
}

func formatTimeline(t wal.Timeline) string {
	if t == 0 {
		return "-"
	}
	return strconv.Itoa(int(t))
}

func rowOf(view cluster.View, n cluster.Node, r cluster.Report, online bool) nodeRow {
	row := nodeRow{
		Name: n.Name, HostIP: n.Address, Kind: n.Kind, State: "offline",
		Options: view.Options(n.Name), Checks: map[string]string{},
	}
	if online {
		row.State, row.Epoch, row.Timeline, row.LagBytes = string(r.State), r.Epoch, r.Position.Timeline, r.LagBytes
		row.Version, row.Warning, row.Position = r.Version, r.Warning, r.Position
		row.Address, row.PendingRestart = r.Address, r.Settings.PendingRestart
	}
	return row
}

// setChecks fills in the health columns from Consul's checks.
func (row *nodeRow) setChecks(health map[string]registry.CheckState) {
	health = expireChecks(health)
	for _, col := range columns {
		if checks := col.checksOn(row.Kind); len(checks) > 0 {
			row.Checks[col.name] = statusOfChecks(health, checks)
		}
	}
}

// expireChecks returns a node's checks, which all fail if Consul does not hear from it. Only the
// node's own agent expires them, so Consul's servers keep the last results while it is down.
func expireChecks(health map[string]registry.CheckState) map[string]registry.CheckState {
	current := maps.Clone(health)
	for name, state := range health {
		if state.OK && !health[cluster.SerfHealth].OK {
			current[name] = registry.CheckState{Output: cluster.NoResult + " while Consul does not hear from the node"}
		}
	}
	return current
}

// statusOfChecks returns OK if all checks pass, and FAIL if one fails or is missing.
func statusOfChecks(health map[string]registry.CheckState, checks []string) string {
	for _, name := range checks {
		if !health[name].OK {
			return "FAIL"
		}
	}
	return "OK"
}

func getNode(c *urfave.Context, m *member, args []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	return showNode(c, o, args[0])
}

func showNode(c *urfave.Context, o overview, name string) error {
	rows, health := o.rows, expireChecks(o.health[name])
	i := slices.IndexFunc(rows, func(r nodeRow) bool { return r.Name == name })
	if i < 0 {
		return unknownNode(name)
	}
	full := struct {
		nodeRow
		Outputs map[string]registry.CheckState `json:"check_outputs"`
	}{rows[i], health}
	return show(c, full, func(w io.Writer) {
		printNodes(w, rows[i:i+1])
		var checks, options [][]string
		for _, col := range columns {
			for _, check := range col.checksOn(rows[i].Kind) {
				checks = append(checks, []string{check, statusOfChecks(health, []string{check}), health[check].Output})
			}
		}
		fmt.Fprintln(w)
		if o.cutOff == "" {
			table(w, "CHECK RESULT OUTPUT", checks)
		} else {
			fmt.Fprintf(w, "%s is cut off from the majority, and cannot read the checks in Consul: %s.\n", o.snapshot.Self, o.cutOff)
		}
		printAppChecks(w, rows[i].AppChecks)
		for _, o := range cluster.KnownOptions() {
			options = append(options, []string{o.Name, orDash(rows[i].Options.Get(o.Name))})
		}
		fmt.Fprintln(w)
		table(w, "OPTION VALUE", options)
	})
}

func unknownNode(name string) error {
	return fmt.Errorf("%s is not a member of the cluster; see 'understudy cluster nodes list'", name)
}

func updateNode(c *urfave.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	o, err := validOptions(c.StringSlice("options"), true)
	if err != nil {
		return err
	}
	if len(o) == 0 {
		return usagef("nothing to change: give --options")
	}
	m, err := openManager(c)
	if err != nil {
		return err
	}
	defer m.close()
	name := args[0]
	view, err := m.view(c.Context)
	if err != nil {
		return err
	}
	if _, ok := view.Nodes[name]; !ok {
		return unknownNode(name)
	}
	changed, err := m.changeOptions(c.Context, name, o)
	if err == nil {
		err = m.recordOptions(c.Context, changed)
	}
	if err == nil {
		fmt.Fprintf(out(c), "%s updated\n", name)
	}
	return err
}

package cli

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/monitor/survey"
	"github.com/understudy-ha/understudy/node/statefile"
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
			{Name: "get", Usage: "show one member with its options and the result of each check", ArgsUsage: "NAME", Flags: []urfave.Flag{jsonFlag()}, Action: onMember(getNode, "NAME"),
				UsageText: "understudy cluster nodes get [--json] NAME\n\nexample: understudy cluster nodes get alpha"},
			{Name: "update", Usage: "change the options of one member; an empty value restores the cluster's setting", ArgsUsage: "NAME",
				Flags: []urfave.Flag{optionsFlag()}, Action: updateNode,
				UsageText: "understudy cluster nodes update --options O NAME\n\nexample: understudy cluster nodes update --options priority=200 alpha"},
			{Name: "remove", Usage: "remove a member permanently; an active node hands over first", ArgsUsage: "NAME",
				Flags: []urfave.Flag{
					&urfave.BoolFlag{Name: "force", Usage: "remove the node even if no other node can take over, or has all commits"},
					&urfave.BoolFlag{Name: "rotate-keys", Usage: "then replace the CA and the gossip key, for a host that is lost or not trusted"},
					skipFilesFlag(), timeoutFlag(120 * time.Second)},
				Action:    onManager(removeNode, "NAME"),
				UsageText: "understudy cluster nodes remove [--force] [--rotate-keys] [--skip-files] NAME\n\nexample: understudy cluster nodes remove gamma"},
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
			if serving := o.serving(); serving != "" {
				fmt.Fprintf(w, "AT RISK: writes on %s may be lost if the majority also accepts writes.\n", serving)
			}
		} else if _, err := o.active(); err != nil {
			fmt.Fprintln(w, "\nNo node is active at the moment.")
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
		lines = append(lines, append(line, bytesOf(r.LagBytes), timelineOf(r.Timeline), orDash(r.Version)))
	}
	table(w, heading+" LAG TIMELINE VERSION", lines)
	for _, r := range rows {
		if r.Warning != "" {
			fmt.Fprintf(w, "\nElections avoid %s: %s.\n", r.Name, r.Warning)
		}
		if len(r.PendingRestart) > 0 {
			fmt.Fprintf(w, "\nPending restart on %s, for %s; see 'understudy postgres show'.\n", r.Name, strings.Join(r.PendingRestart, ", "))
		}
	}
	printAppNotes(w, rows)
	printFileNotes(w, rows)
	printConfigNotes(w, rows)
}

func bytesOf(n *int64) string {
	if n == nil {
		return "-"
	}
	return cluster.FormatBytes(*n)
}

func timelineOf(t wal.Timeline) string {
	if t == 0 {
		return "-"
	}
	return strconv.Itoa(int(t))
}

// reportTimeout limits the request for a node's report. A node that misses it counts as offline.
const reportTimeout = 2 * time.Second

// overview is the cluster as this host sees it.
type overview struct {
	view   cluster.View
	rows   []nodeRow
	health map[string]map[string]registry.CheckState

	snapshot health.Snapshot
	// cutOff is the reason why this host is cut off from the majority, or "". If it is set, view is
	// the last known one and health is empty.
	cutOff string
	// outdated is set if this host has seen a newer state than view.
	outdated error
}

// active returns the name of the node that accepts writes. In a pause, that node may lack the lock.
func (o overview) active() (string, error) {
	if name := o.snapshot.Active(); name != "" {
		return name, nil
	}
	n, err := active(o.view)
	if err != nil {
		return "", err
	}
	return n.Name, nil
}

// serving returns the name of the node that serves this minority partition, or "".
func (o overview) serving() string {
	for _, r := range o.rows {
		if r.State == string(cluster.ActiveMinority) {
			return r.Name
		}
	}
	return ""
}

// overview collects what nodes list shows. It fails if this host knows that Consul's state is
// outdated.
func (m *member) overview(ctx context.Context) (overview, error) {
	o, err := m.uncheckedOverview(ctx)
	if err == nil && o.outdated != nil {
		err = o.explainOutdated(o.outdated)
	}
	return o, err
}

// uncheckedOverview is overview for any state of Consul. It asks all nodes concurrently.
func (m *member) uncheckedOverview(ctx context.Context) (o overview, err error) {
	seen, _ := statefile.Read[cluster.View](m.host.Layout.Known()) // empty if there is none
	if o.view, o.cutOff, err = m.knownView(ctx); err != nil {
		return o, err
	}
	o.outdated = o.view.CheckNotOlder(seen)
	if o.cutOff == "" {
		if o.health, err = registry.RetryRead(ctx, m.reg.Checks.Health); err != nil {
			return o, err
		}
	}
	names := slices.Sorted(maps.Keys(o.view.Nodes))
	o.rows = make([]nodeRow, len(names))
	reports := make([]cluster.Report, len(names))
	o.snapshot = health.Snapshot{At: time.Now(), Self: m.host.Record.Node.Name, View: o.view, CutOff: o.cutOff, Nodes: make([]health.Node, len(names))}
	var wait sync.WaitGroup
	for i, name := range names {
		wait.Go(func() {
			try, cancel := context.WithTimeout(ctx, reportTimeout)
			defer cancel()
			n := survey.Ask(try, m.peers, o.view.Nodes[name])
			n.Failing = survey.Failing(o.health[name])
			r := n.Report
			o.snapshot.Nodes[i], o.rows[i], reports[i] = n, rowOf(o.view, n.Node, r, n.Online), r
			if o.cutOff == "" {
				o.rows[i].setChecks(o.health[name])
			}
			o.rows[i].setApplication(r, o.health[name], o.view.Maintenance())
		})
	}
	wait.Wait()
	var ofActive cluster.Report
	if i := slices.Index(names, o.view.Leader.Node); i >= 0 {
		ofActive = reports[i]
	}
	for i := range names {
		o.rows[i].Files = filesRowOf(o.snapshot.Nodes[i], ofActive.Files)
		o.rows[i].Config = configRowsOf(o.rows[i], reports[i].Config, ofActive.Config)
	}
	return o, nil
}

// knownView reads the cluster's state. If consul-watcher finds this host cut off, it returns the
// last known state and the reason.
func (m *member) knownView(ctx context.Context) (v cluster.View, cutOff string, err error) {
	if w := m.host.Verdict(); w.Verdict == cluster.Minority || w.Verdict == cluster.Isolated {
		if v, err := statefile.Read[cluster.View](m.host.Layout.Known()); err == nil {
			return v, w.Reason, nil
		}
	}
	v, err = m.view(ctx)
	return v, "", err
}

func rowOf(view cluster.View, n cluster.Node, r cluster.Report, online bool) nodeRow {
	row := nodeRow{
		Name: n.Name, HostIP: n.Address, Kind: n.Kind, State: "offline",
		Options: view.Options(n.Name), Checks: map[string]string{},
	}
	if online {
		row.State, row.Epoch, row.Timeline, row.LagBytes = string(r.State), r.Epoch, r.Position.Timeline, r.LagBytes
		row.Version, row.Warning = r.Version, r.Warning
		row.Address, row.PendingRestart = r.Address, r.Settings.PendingRestart
		if r.Open && r.State == cluster.Active {
			row.State = "active"
		}
	}
	return row
}

// setChecks fills in the health columns from Consul's checks.
func (row *nodeRow) setChecks(health map[string]registry.CheckState) {
	for _, col := range columns {
		checks := col.checksOn(row.Kind)
		if len(checks) == 0 {
			continue
		}
		row.Checks[col.name] = sumUp(health, checks)
		if !health[cluster.SerfHealth].OK {
			// The node's own agent expires its TTL checks, so they are stale while it is down.
			row.Checks[col.name] = "FAIL"
		}
	}
}

// sumUp returns OK if all checks pass, and FAIL if one fails or is missing.
func sumUp(health map[string]registry.CheckState, checks []string) string {
	for _, name := range checks {
		if state, ok := health[name]; !ok || !state.OK {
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
	rows, health := o.rows, o.health
	name := args[0]
	i := slices.IndexFunc(rows, func(r nodeRow) bool { return r.Name == name })
	if i < 0 {
		return unknownNode(name)
	}
	full := struct {
		nodeRow
		Outputs map[string]registry.CheckState `json:"check_outputs"`
	}{rows[i], health[name]}
	return show(c, full, func(w io.Writer) {
		printNodes(w, rows[i:i+1])
		var checks, options [][]string
		for _, col := range columns {
			for _, check := range col.checksOn(rows[i].Kind) {
				state := health[name][check]
				verdict := "FAIL"
				if state.OK {
					verdict = "OK"
				}
				checks = append(checks, []string{check, verdict, state.Output})
			}
		}
		fmt.Fprintln(w)
		table(w, "CHECK RESULT OUTPUT", checks)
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
	changed, err := m.change(c.Context, name, o)
	if err == nil {
		err = m.recordOptions(c.Context, changed)
	}
	if err == nil {
		fmt.Fprintf(out(c), "%s updated\n", name)
	}
	return err
}

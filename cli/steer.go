package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// clusterStatus is what cluster status shows.
type clusterStatus struct {
	ID       string          `json:"id"`
	Created  time.Time       `json:"created"`
	Active   string          `json:"active"` // empty: none
	Epoch    cluster.Epoch   `json:"epoch"`
	Timeline uint32          `json:"timeline"`
	Elected  string          `json:"elected"`
	Reason   string          `json:"reason"`
	Paused   *cluster.Pause  `json:"paused,omitempty"`
	Sync     cluster.SyncSet `json:"sync"`
	Safety   string          `json:"safety"`
	Remedy   string          `json:"remedy,omitempty"`  // what to do if Consul's state is outdated
	CutOff   string          `json:"cut_off,omitempty"` // why this host is cut off; the rest may be stale
	Nodes    []nodeRow       `json:"nodes"`

	Maintenance       *cluster.Maintenance `json:"maintenance,omitempty"`
	Services          string               `json:"services,omitempty"` // where the application fails
	DifferentPrograms []string             `json:"different_programs,omitempty"`

	Address *cluster.AddressStatus `json:"address,omitempty"`
}

func statusCommand() *urfave.Command {
	return &urfave.Command{
		Name: "status", Usage: "show the active node, its epoch and how safe the data is; exit code 3 if no node is active",
		UsageText: "understudy cluster status [--json]\n\nexample: understudy cluster status",
		Flags:     []urfave.Flag{jsonFlag()},
		Action:    onMember(showCluster),
	}
}

func showCluster(c *urfave.Context, m *member, _ []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	view := o.view
	s := clusterStatus{
		ID: view.Info.ID, Created: view.Info.Created, Epoch: view.Elected.Epoch, Timeline: uint32(view.Leader.Timeline),
		Elected: view.Elected.Node, Reason: cmp.Or(o.snapshot.Undecided(), view.Elected.Reason), Paused: view.Info.Paused, Sync: view.Sync, Nodes: o.rows, CutOff: o.cutOff,
		Safety: o.snapshot.Safety(),
	}
	if a, ok := o.snapshot.Outdated(); ok {
		s.Remedy = a.Remedy
	}
	_, none := active(view)
	if none == nil {
		s.Active = view.Leader.Node
	}
	if o.cutOff != "" {
		// The view's reason is that of the majority's last election.
		s.Active, s.Reason, none = o.serving(), "this host is in a minority partition, which elects its own active node", nil
		if s.Active == "" {
			s.Reason = "this host is in a minority partition, and no node serves it"
			none = fmt.Errorf("%w in the minority partition of %s", errNoActive, m.host.Record.Node.Name)
		}
	}
	s.Maintenance, s.Services, s.DifferentPrograms = view.Maintenance(), servicesSummary(o.rows, s.Active), differentPrograms(o.rows)
	s.Address = o.address()
	if err := show(c, s, func(w io.Writer) { printStatus(w, s) }); err != nil {
		return err
	}
	return none
}

func printStatus(w io.Writer, s clusterStatus) {
	fmt.Fprintf(w, "cluster   %s, since %s\n", s.ID, s.Created.Local().Format(time.DateTime))
	fmt.Fprintf(w, "active    %s, epoch %d, timeline %d\n", orDash(s.Active), s.Epoch, s.Timeline)
	fmt.Fprintf(w, "because   %s\n", s.Reason)
	printAddress(w, s.Address)
	if s.Paused != nil {
		fmt.Fprintf(w, "paused    since %s, on %s: automatic failover is off; 'understudy cluster resume' ends it\n", s.Paused.At.Local().Format(time.DateTime), s.Paused.By)
	}
	if m := s.Maintenance; m != nil {
		fmt.Fprintf(w, "services  %s since %s, by %s; 'understudy cluster maintenance off' ends it\n", m, m.At.Local().Format(time.DateTime), m.By)
	}
	if s.Services != "" {
		fmt.Fprintf(w, "services  %s\n", s.Services)
	}
	fmt.Fprintf(w, "safety    %s\n", s.Safety)
	if s.Remedy != "" {
		fmt.Fprintf(w, "to do     %s\n", s.Remedy)
	}
	fmt.Fprintln(w)
	printNodes(w, s.Nodes)
}

func setActiveCommand() *urfave.Command {
	return &urfave.Command{
		Name: "set-active", Usage: "switch over to another node", ArgsUsage: "NAME",
		UsageText: "understudy cluster set-active [--timeout 60s] [--skip-files] [--allow-data-loss] NAME\n\nexample: understudy cluster set-active beta",
		Flags: []urfave.Flag{timeoutFlag(60 * time.Second), skipFilesFlag(),
			&urfave.BoolFlag{Name: "allow-data-loss", Usage: "if no node is active and none can be elected, promote NAME even if it lacks acknowledged commits"}},
		Action: onMember(setActive, "NAME"),
	}
}

func setActive(c *urfave.Context, m *member, args []string) error {
	ctx, cancel := withTimeout(c)
	defer cancel()
	view, err := m.view(ctx)
	if err != nil {
		return err
	}
	target := args[0]
	if _, ok := view.Nodes[target]; !ok {
		return unknownNode(target)
	}
	if err := checkCanBeActive(view, target); err != nil {
		return err
	}
	p := newProgress(c)
	if err := m.prepareOutdated(ctx, p, view.Nodes[target], c.Bool("allow-data-loss")); err != nil {
		return err
	}
	from, err := active(view)
	step, name := func() error { return m.handOver(ctx, p, from, target, c.Bool("skip-files")) }, "hand over from "+from.Name+" to "+target
	switch {
	case err != nil && c.Bool("allow-data-loss"):
		step, name = func() error { return m.peers.Force(ctx, view.Nodes[target]) }, "promote "+target+" and allow data loss"
	case err != nil:
		return fmt.Errorf("%w\nThe cluster elects a node when enough members are reachable. If the missing members are permanently lost, add --allow-data-loss to promote %s anyway", err, target)
	case from.Name == target:
		fmt.Fprintf(out(c), "%s is the active node already\n", target)
		return nil
	default:
		if err := m.waitForApplication(ctx, p, view.Nodes[target]); err != nil {
			return err
		}
	}
	began := time.Now()
	p.begin(name)
	if err = step(); err == nil {
		err = m.waitUntilActive(ctx, target)
	}
	p.end(name, err)
	if err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s is the active node (%d ms)\n", target, time.Since(began).Milliseconds())
	if r, err := m.peers.Report(ctx, view.Nodes[target]); err == nil && r.Warning != "" {
		fmt.Fprintf(out(c), "Warning for %s: %s.\n", target, r.Warning)
	}
	if p := view.Options("").Get("preferred_primary"); p != "" && p != target && !view.Paused() {
		fmt.Fprintf(out(c), "%s is the preferred primary and becomes active again when it is healthy; see 'understudy cluster options list'\n", p)
	}
	return nil
}

// checkCanBeActive returns an error if name is a member without a database.
func checkCanBeActive(view cluster.View, name string) error {
	if kind := view.Nodes[name].Kind; !kind.HasDatabase() {
		return fmt.Errorf("%s is a %s and cannot be active; choose a manager: %s", name, kind, strings.Join(view.Managers(), ", "))
	}
	return nil
}

// handOver asks the active node to hand over. That node waits for the files itself; the command
// waits for them first only to show the progress.
func (m *member) handOver(ctx context.Context, p *progress, from cluster.Node, target string, skipFiles bool) error {
	if !skipFiles {
		if err := m.peers.SetActive(ctx, from, api.SetActiveRequest{Node: target, Check: true}); err != nil {
			return err
		}
		if err := m.waitForSuccessor(ctx, p, from, target); err != nil {
			return err
		}
	}
	return m.peers.SetActive(ctx, from, api.SetActiveRequest{Node: target, Why: operatorsRequest(), SkipFiles: skipFiles})
}

// eventsCommand shows the history that the daemons keep.
func eventsCommand() *urfave.Command {
	return &urfave.Command{
		Name: "events", Usage: "list elections, promotions and state changes",
		UsageText: "understudy cluster events [--since 1h] [--follow] [--json]\n\nexample: understudy cluster events --since 10m",
		Flags: []urfave.Flag{jsonFlag(),
			&urfave.DurationFlag{Name: "since", Value: 24 * time.Hour, Usage: "show the events of this last `TIME`"},
			&urfave.BoolFlag{Name: "follow", Usage: "keep printing new events"}},
		Action: onMember(showEvents),
	}
}

func showEvents(c *urfave.Context, m *member, _ []string) error {
	since := time.Now().Add(-c.Duration("since"))
	if c.Bool("follow") {
		return m.reg.Events.Watch(c.Context, since, func(events []cluster.Event) { printEvents(out(c), events) })
	}
	events, err := retrying{m.reg}.Events(c.Context, since)
	if err != nil {
		return err
	}
	return show(c, events, func(w io.Writer) { printEvents(w, events) })
}

func printEvents(w io.Writer, events []cluster.Event) {
	for _, e := range events {
		fmt.Fprintf(w, "%s  epoch %-4d %-10s %-9s %s\n", e.At.Local().Format("2006-01-02 15:04:05.000"), e.Epoch,
			cluster.OneLine(e.Node), cluster.OneLine(e.Kind), cluster.OneLine(e.Message))
	}
}

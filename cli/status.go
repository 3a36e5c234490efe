package cli

import (
	"cmp"
	"fmt"
	"io"
	"time"

	urfave "github.com/urfave/cli/v2"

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
	Restore           *cluster.Restore     `json:"restore,omitempty"`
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
		Elected: view.Elected.Node, Reason: o.snapshot.Reason(),
		Paused: view.Info.Paused, Sync: view.Sync, Nodes: o.rows, CutOff: o.cutOff,
		Safety: o.snapshot.Safety(),
	}
	if a, ok := o.snapshot.Outdated(); ok {
		s.Remedy = a.Remedy
	}
	var none error
	s.Active, none = o.active()
	if o.cutOff != "" {
		// The view's reason is that of the majority's last election.
		s.Active, none = o.snapshot.ServingMinority(), nil
		s.Reason = "this host is in a minority partition, and " + cmp.Or(s.Active, "no node") + " serves it"
		if s.Active == "" {
			none = fmt.Errorf("%w in the minority partition of %s", errNoActive, m.host.Record.Node.Name)
		}
	}
	s.Maintenance, s.Services, s.DifferentPrograms = view.Maintenance(), servicesSummary(o.rows, s.Active), differentPrograms(o.rows)
	s.Address, s.Restore = o.address(), view.Restore()
	if err := show(c, s, func(w io.Writer) { printStatus(w, s) }); err != nil {
		return err
	}
	return none
}

func printStatus(w io.Writer, s clusterStatus) {
	fmt.Fprintf(w, "cluster   %s, since %s\n", s.ID, formatTime(s.Created))
	fmt.Fprintf(w, "active    %s, epoch %d, timeline %d\n", orDash(s.Active), s.Epoch, s.Timeline)
	fmt.Fprintf(w, "because   %s\n", s.Reason)
	printAddress(w, s.Address)
	if s.Paused != nil {
		fmt.Fprintf(w, "paused    since %s, on %s: automatic failover is off; 'understudy cluster resume' ends it\n",
			formatTime(s.Paused.At), s.Paused.By)
	}
	if r := s.Restore; r != nil {
		fmt.Fprintf(w, "services  %s; if that was interrupted, run 'understudy restore --yes' on %s\n", r, r.Node)
		fmt.Fprintf(w, "          if %s is lost, run 'understudy restore --at %s --yes' on another manager\n",
			r.Node, r.To.UTC().Format(time.RFC3339Nano))
	} else if m := s.Maintenance; m != nil {
		fmt.Fprintf(w, "services  %s since %s, by %s; 'understudy cluster maintenance off' ends it\n", m, formatTime(m.At), m.By)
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

package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
)

func configCommand() *urfave.Command {
	return &urfave.Command{
		Name: "config", Usage: "inspect the files under /etc that follow the active node's",
		Subcommands: []*urfave.Command{
			{Name: "status", Usage: "show whether each node has the current configuration; exit code 1 if one does not",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(showConfig),
				UsageText: "understudy config status [--json]\n\nexample: understudy config status"},
		},
	}
}

// configRow is the state of one path under config: on one node.
type configRow struct {
	Node     string                 `json:"node"`
	Path     string                 `json:"path"`
	Revision cluster.ConfigRevision `json:"revision"`
	Current  bool                   `json:"current"`
	Reason   string                 `json:"reason,omitempty"` // why it is not current
}

// configRowsOf compares a node's paths with the active node's. An offline node's are unknown.
func configRowsOf(n nodeRow, own []cluster.ConfigStatus, active cluster.Report) (rows []configRow) {
	offline := n.State == "offline"
	for _, c := range cluster.CompareConfig(own, active.Config, n.Kind == cluster.Manager || n.Kind == cluster.Runner && offline) {
		if offline {
			c.Reason = "the node is offline"
		} else if active.State == "" && c.Reason == cluster.ConfigUnlisted {
			c.Reason = "no active node answers, so it cannot be compared"
		}
		rows = append(rows, configRow{n.Name, c.Path, c.Revision, c.Reason == "", c.Reason})
	}
	return rows
}

// printConfigNotes prints the paths that are not current, below a table of the nodes.
func printConfigNotes(w io.Writer, nodes []nodeRow) {
	var notes []string
	for _, n := range nodes {
		for _, r := range n.Config {
			if !r.Current && n.State != "offline" {
				notes = append(notes, cluster.OneLine(fmt.Sprintf("%s on %s: %s", r.Path, r.Node, r.Reason)))
			}
		}
	}
	if len(notes) > 0 {
		fmt.Fprintf(w, "\nConfig: %s\n", strings.Join(notes, "\nConfig: "))
	}
}

func showConfig(c *urfave.Context, m *member, _ []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	rows := []configRow{}
	for _, n := range o.rows {
		rows = append(rows, n.Config...)
	}
	if err := show(c, rows, func(w io.Writer) { printConfig(w, rows, m.host.Layout.ConfigVersions()) }); err != nil {
		return err
	}
	if slices.ContainsFunc(rows, func(r configRow) bool { return !r.Current }) {
		return errors.New("not every node has the current configuration")
	}
	return nil
}

func printConfig(w io.Writer, rows []configRow, versions string) {
	if len(rows) == 0 {
		fmt.Fprintln(w, "No node lists a path under config: in its understudy.yaml.")
		return
	}
	var lines [][]string
	for _, r := range rows {
		number, at := "-", "-"
		if r.Revision.ID != "" {
			number, at = strconv.FormatUint(r.Revision.Number, 10), formatTime(r.Revision.At)
		}
		lines = append(lines, []string{r.Node, r.Path, number, orDash(r.Revision.Node), at, cmp.Or(r.Reason, "current")})
	}
	table(w, "NODE PATH REVISION FROM AT STATE", lines)
	fmt.Fprintf(w, "\nEach node keeps its previous versions in %s.\n", versions)
}

package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

func divergenceCommand() *urfave.Command {
	return &urfave.Command{
		Name: "divergence", Usage: "list, export and reapply writes that were lost when a node diverged",
		Subcommands: []*urfave.Command{
			{Name: "list", Usage: "list the exports on all reachable nodes", Flags: []urfave.Flag{jsonFlag()}, Action: onMember(listDivergences),
				UsageText: "understudy divergence list [--json]\n\nexample: understudy divergence list"},
			{Name: "show", Usage: "summarize an export: changes per table, sequences and schema changes", ArgsUsage: "ID",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(showDivergence, "ID"),
				UsageText: "understudy divergence show [--json] ID\n\nexample: understudy divergence show 20261121T081500Z-beta-epoch5"},
			{Name: "export", Usage: "print every change of an export, one per line", ArgsUsage: "ID", Action: exportDivergence,
				Flags: []urfave.Flag{
					&urfave.StringFlag{Name: "format", Value: "jsonl",
						Usage: "`FORMAT`: jsonl, or sql to review and run by hand; sql does not check for conflicts"},
					&urfave.StringFlag{Name: "output", Usage: "write to a new `FILE` (default: standard output)"}},
				UsageText: "understudy divergence export [--format jsonl|sql] [--output FILE] ID\n\n" +
					"example: understudy divergence export --format sql --output lost.sql 20261121T081500Z-beta-epoch5"},
			{Name: "apply", Usage: "check an export for conflicts with the primary; with --yes, apply the transactions that have none",
				ArgsUsage: "ID",
				Flags: []urfave.Flag{jsonFlag(),
					&urfave.BoolFlag{Name: "yes", Usage: "apply the changes (default: a dry run, which locks the same rows)"},
					&urfave.BoolFlag{Name: "allow-broken-references",
						Usage: "apply even if an insert or a change of a key is left out, the export is incomplete, " +
							"or a foreign key is violated; rows may then refer to the wrong row"},
					timeoutFlag(900 * time.Second)},
				Action: onMember(applyDivergence, "ID"),
				UsageText: "understudy divergence apply [--yes] [--allow-broken-references] [--json] ID\n\n" +
					"Run this on the active node. The command skips each transaction that has a conflict.\n" +
					"With --yes, the exit code is 1 if it skipped any.\n" +
					"Stop the application first. Even a dry run locks rows, and can block or abort its writes.\n\n" +
					"example: understudy divergence apply 20261121T081500Z-beta-epoch5"},
		},
	}
}

// heldExport is an export and the node that holds it.
type heldExport struct {
	divergence.Summary
	HeldBy string `json:"held_by"`
	// Replaced is the former content of those Files that have replaced one. Only show sets it.
	Replaced []cluster.File `json:"replaced_files,omitempty"`

	on cluster.Node // empty: this host
}

// exports lists the exports of all nodes, and the nodes that did not answer. Without Consul it
// lists only this node's exports.
func (m *member) exports(ctx context.Context) (list []heldExport, silent []string, err error) {
	self := m.host.Record.Node.Name
	if kind := m.host.Record.Node.Kind; kind != cluster.Manager {
		return nil, nil, fmt.Errorf("%s is a %s and may not read exports; run the command on a manager", self, kind)
	}
	own, err := divergence.List(m.host.Layout.Divergence())
	if err != nil {
		return nil, nil, err
	}
	list = []heldExport{}
	for _, s := range own {
		list = append(list, heldExport{Summary: s, HeldBy: self})
	}
	view, err := m.view(ctx)
	if err != nil {
		return list, []string{fmt.Sprintf("every other node (%v)", err)}, nil
	}
	var mu sync.Mutex
	var asking sync.WaitGroup
	for name, n := range view.Nodes {
		if name == self || !n.Kind.HasDatabase() {
			continue
		}
		asking.Go(func() {
			try, cancel := context.WithTimeout(ctx, reportTimeout)
			defer cancel()
			var theirs []divergence.Summary
			err := m.peers.Divergences(try, n, &theirs)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				silent = append(silent, name)
			}
			for _, s := range theirs {
				list = append(list, heldExport{Summary: s, HeldBy: name, on: n})
			}
		})
	}
	asking.Wait()
	slices.SortFunc(list, func(a, b heldExport) int {
		return cmp.Or(strings.Compare(a.ID, b.ID), strings.Compare(a.HeldBy, b.HeldBy))
	})
	slices.Sort(silent)
	return list, silent, nil
}

// findExport looks for an export on all nodes.
func (m *member) findExport(ctx context.Context, id string) (heldExport, error) {
	if err := divergence.CheckID(id); err != nil {
		return heldExport{}, usagef("%w; see 'understudy divergence list'", err)
	}
	list, silent, err := m.exports(ctx)
	if err != nil {
		return heldExport{}, err
	}
	if i := slices.IndexFunc(list, func(h heldExport) bool { return h.ID == id }); i >= 0 {
		return list[i], nil
	}
	if len(silent) > 0 {
		return heldExport{}, fmt.Errorf("%w: %q; these nodes do not answer: %s", divergence.ErrUnknown, id, strings.Join(silent, ", "))
	}
	return heldExport{}, fmt.Errorf("%w: %q; see 'understudy divergence list'", divergence.ErrUnknown, id)
}

// openExport opens the changes of a local or remote export.
func (m *member) openExport(ctx context.Context, h heldExport) (io.ReadCloser, error) {
	if h.on.Name == "" {
		return divergence.Open(m.host.Layout.Divergence(), h.ID)
	}
	return m.peers.DivergenceChanges(ctx, h.on, h.ID)
}

func listDivergences(c *urfave.Context, m *member, _ []string) error {
	list, silent, err := m.exports(c.Context)
	if err != nil {
		return err
	}
	if len(silent) > 0 {
		warnf(c, "the list may be incomplete; these nodes do not answer: %s", strings.Join(silent, ", "))
	}
	return show(c, list, func(w io.Writer) {
		var lines [][]string
		for _, h := range list {
			lines = append(lines, []string{
				h.ID, h.HeldBy, formatTime(h.First), formatTime(h.Last),
				strconv.Itoa(h.Transactions), strconv.Itoa(h.Changes), completeness(h.Summary),
			})
		}
		table(w, "ID HELD_BY FIRST LAST TRANSACTIONS CHANGES EXPORTED", lines)
	})
}

func completeness(s divergence.Summary) string {
	if s.Complete {
		return "all"
	}
	return "partly"
}

func showDivergence(c *urfave.Context, m *member, args []string) error {
	h, err := m.findExport(c.Context, args[0])
	if err != nil {
		return err
	}
	versions, err := m.versionsInFoldersOf(c, h.Files)
	if err != nil {
		warnf(c, "cannot tell which files were replaced: %v", err)
	}
	h.Replaced = replacedFiles(h.Summary, versions)
	return show(c, h, func(w io.Writer) { printDivergence(w, h) })
}

// versionsInFoldersOf returns the kept versions in all folders that have one of the files.
func (m *member) versionsInFoldersOf(c *urfave.Context, files []cluster.File) (all []cluster.FileVersion, err error) {
	for _, folder := range m.host.Config.Files {
		path := m.host.Layout.FilePath(folder.Path)
		if !slices.ContainsFunc(files, func(f cluster.File) bool { return path.Contains(f.Path) }) {
			continue
		}
		view, err := m.view(c.Context)
		if err != nil {
			return all, err
		}
		versions, err := m.fileVersions(c, view, path)
		if all = append(all, versions...); err != nil {
			return all, err
		}
	}
	return all, nil
}

// replacedFiles returns what the files of an export have replaced on other nodes, once for each
// path. A file can arrive before its row, so the application may have reused its name. That is no
// conflict if the minority had a standby, or has committed nothing.
func replacedFiles(s divergence.Summary, versions []cluster.FileVersion) (list []cluster.File) {
	written := map[cluster.FilePath]time.Time{}
	for _, f := range s.Files {
		if !f.Removed {
			written[f.Path] = f.Written
		}
	}
	for _, v := range versions {
		at, found := written[v.Path]
		wasCurrent := v.Written.Before(at) && v.Written.Before(cmp.Or(s.First, s.Made)) && v.Replaced.After(at.Add(-election.ClockSkew))
		if found && wasCurrent && v.Node != s.Node && !v.Local && !v.Touched && !v.Mode.IsDir() {
			list = append(list, v.File)
			delete(written, v.Path)
		}
	}
	return list
}

func printDivergence(w io.Writer, h heldExport) {
	fmt.Fprintf(w, "divergence    %s, held by %s\n", printable(h.ID), h.HeldBy)
	node := printable(h.Node)
	if !h.Unreadable {
		fmt.Fprintf(w, "written by    %s in epoch %d, on timeline %d after %s\n", node, h.Epoch, h.Timeline, h.Fork)
	}
	if h.Transactions > 0 {
		fmt.Fprintf(w, "committed     %s that changed data, from %s to %s\n",
			cluster.Plural(h.Transactions, "transaction"), formatTime(h.First), formatTime(h.Last))
	} else if h.Complete { // otherwise the WAL may not have been read
		fmt.Fprintln(w, "committed     no transaction that changed data")
	}
	if !h.Complete {
		why := cluster.OneLine(strings.Join(h.Missing, "; "))
		if h.Physical != "" {
			why += fmt.Sprintf("; the whole data directory is in %s on %s", printable(h.Physical), h.HeldBy)
		}
		fmt.Fprintf(w, "NOT COMPLETE  %s\n", why)
	}
	if len(h.Tables) > 0 {
		var lines [][]string
		for _, t := range h.Tables {
			lines = append(lines, []string{
				printable(t.Database), printable(t.Schema + "." + t.Name),
				strconv.Itoa(t.Inserts), strconv.Itoa(t.Updates), strconv.Itoa(t.Deletes), strconv.Itoa(t.Truncates),
			})
		}
		fmt.Fprintln(w)
		table(w, "DATABASE TABLE INSERTS UPDATES DELETES TRUNCATES", lines)
	}
	for _, s := range h.Sequences {
		fmt.Fprintf(w, "\nsequence %s of database %s reached %d", printable(s.Schema+"."+s.Name), printable(s.Database), s.Last)
	}
	if len(h.Sequences) > 0 {
		fmt.Fprintln(w)
	}
	for _, s := range h.Schema {
		what := strings.Join(s.Objects, ", ")
		if what == "" {
			what = "entries of " + strings.Join(s.Catalogs, ", ")
		}
		fmt.Fprintf(w, "\nthe schema of %s was changed at %s and is not exported: %s",
			printable(cmp.Or(s.Database, "the server")), formatTime(s.At), cluster.OneLine(what))
	}
	if len(h.Schema) > 0 {
		fmt.Fprintln(w)
	}
	printDivergedFiles(w, node, h.Files)
	if len(h.Replaced) > 0 {
		fmt.Fprintf(w, "\nwarning: the files of %s may have replaced these, without a conflict. The kept database may still refer to them.\n", node)
		fmt.Fprintln(w, "The list can include changes that the cluster has kept, and a restore undoes all later writes to that file.")
		fmt.Fprintf(w, "If you need one, find it with 'understudy files versions PATH', and restore it within %d days.\n", keepVersionsDays)
		printFiles(w, h.Replaced)
	}
}

func printDivergedFiles(w io.Writer, node string, files []cluster.File) {
	var written []cluster.File
	var removed [][]string
	for _, f := range files {
		if f.Removed {
			removed = append(removed, []string{formatTime(f.Written), printable(f.Path)})
		} else {
			written = append(written, f)
		}
	}
	if len(written) > 0 {
		fmt.Fprintf(w, "\n%s wrote these files meanwhile. The active node merges them by itself; see 'understudy files conflicts'.\n", node)
		printFiles(w, written)
	}
	if len(removed) > 0 {
		fmt.Fprintf(w, "\n%s removed these files meanwhile. The other nodes remove them too, but the kept database may still refer to them.\n", node)
		fmt.Fprintf(w, "To bring one back, run 'understudy files restore PATH' within %d days.\n", keepVersionsDays)
		table(w, "REMOVED PATH", removed)
	}
}

func exportDivergence(c *urfave.Context) error {
	args, err := exactArgs(c, "ID")
	if err != nil {
		return err
	}
	format := c.String("format")
	if format != "jsonl" && format != "sql" {
		return usagef("--format %q is neither jsonl nor sql", format)
	}
	m, err := openMember(c)
	if err != nil {
		return err
	}
	defer m.close()
	h, err := m.findExport(c.Context, args[0])
	if err != nil {
		return err
	}
	changes, err := m.openExport(c.Context, h)
	if err != nil {
		return err
	}
	defer changes.Close()
	if name := c.String("output"); name != "" {
		f, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
		if err != nil {
			return fmt.Errorf("export divergence: %w", err)
		}
		err = writeExport(f, format, h.Summary, changes)
		return errors.Join(err, f.Sync(), f.Close())
	}
	return writeExport(c.App.Writer, format, h.Summary, changes)
}

func writeExport(w io.Writer, format string, s divergence.Summary, changes io.Reader) error {
	if format == "sql" {
		return divergence.WriteSQL(w, s, changes)
	}
	return copyJSON(w, changes)
}

func applyDivergence(c *urfave.Context, m *member, args []string) error {
	ctx, cancel := withTimeout(c)
	defer cancel()
	h, err := m.findExport(ctx, args[0])
	if err != nil {
		return err
	}
	on, _, err := m.activeNode(ctx)
	if err != nil {
		return err
	}
	if on.Name != m.host.Record.Node.Name {
		return fmt.Errorf("%s is the active node; run 'understudy divergence apply %s' there", on.Name, h.ID)
	}
	changes, err := m.openExport(ctx, h)
	if err != nil {
		return err
	}
	defer changes.Close()
	pg, err := m.host.Postgres()
	if err != nil {
		return err
	}
	defer pg.Close()
	options := divergence.Options{Commit: c.Bool("yes"), AllowBrokenReferences: c.Bool("allow-broken-references")}
	r, err := divergence.Apply(ctx, h.Summary, changes, pg.Divergence.Writer, options)
	if errors.Is(err, divergence.ErrBrokenReferences) {
		return fmt.Errorf("%w. This database was not changed. List the conflicts and warnings without --yes and resolve them, "+
			"or add --allow-broken-references to accept the risk", err)
	}
	if errors.Is(err, divergence.ErrLocked) {
		return fmt.Errorf("%w. This database was not changed. Run 'understudy cluster maintenance on', "+
			"stop the application, and repeat the command", err)
	}
	if err != nil {
		return err
	}
	if err := show(c, r, func(w io.Writer) { printReport(w, r) }); err != nil {
		return err
	}
	if n := len(r.Conflicts); n > 0 && r.Committed {
		return fmt.Errorf("left out %s; resolve the conflicts and repeat the command, or change the rows by hand",
			cluster.Plural(n, "conflicting change"))
	}
	return nil
}

func printReport(w io.Writer, r divergence.Report) {
	for _, x := range r.Conflicts {
		c := x.Change
		fmt.Fprintf(w, "conflict  change %d, %s\n",
			c.N, cluster.OneLine(fmt.Sprintf("%s of %s.%s.%s %s: %s", c.Op, c.Database, c.Schema, c.Table, c.Row(), x.Reason)))
	}
	if r.Before > 0 {
		fmt.Fprintf(w, "%s already in the database\n", cluster.Plural(r.Before, "change"))
	}
	for _, risk := range r.Risks {
		fmt.Fprintf(w, "warning: %s\n", cluster.OneLine(risk))
	}
	if r.BreaksReferences() {
		fmt.Fprintf(w, "warning: %v\n", divergence.ErrBrokenReferences)
	}
	conflicts := cluster.Plural(len(r.Conflicts), "conflict")
	if r.Committed {
		fmt.Fprintf(w, "%d applied, %s\n", r.Applied, conflicts)
		if len(r.Conflicts) == 0 && r.Applied+r.Before > 0 { // the rows of a conflict are nowhere else
			fmt.Fprintln(w, "The export raises an alarm until you delete its folder; 'understudy doctor' says where.")
		}
		return
	}
	if r.Applied == 0 && len(r.Conflicts) > 0 {
		fmt.Fprintf(w, "0 would be applied, %s; nothing was changed. Resolve them, "+
			"or edit the output of 'understudy divergence export --format sql ID'\n", conflicts)
		return
	}
	flags := "--yes"
	if r.BreaksReferences() {
		flags += " --allow-broken-references"
	}
	fmt.Fprintf(w, "%d would be applied, %s; nothing was changed, add %s to apply them\n", r.Applied, conflicts, flags)
}

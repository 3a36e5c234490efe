package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

const keepVersionsDays = int(cluster.KeepVersionsFor / (24 * time.Hour))

func filesCommand() *urfave.Command {
	return &urfave.Command{
		Name: "files", Usage: "manage the synced folders: status, versions, conflicts and held removals",
		Subcommands: []*urfave.Command{
			{Name: "status", Usage: "show what each node lacks, and what needs your decision",
				Flags: []urfave.Flag{jsonFlag()}, Action: onMember(showFiles),
				UsageText: "understudy files status [--json]\n\nexample: understudy files status"},
			{Name: "wait", Usage: "wait until standbys have everything that was written on the active node so far", Action: onMember(waitFiles),
				Flags: []urfave.Flag{
					&urfave.IntFlag{Name: "standbys", Value: 1, Usage: "the `NUMBER` of standbys that must have it"},
					timeoutFlag(5 * time.Minute),
				},
				UsageText: "understudy files wait [--standbys 1] [--timeout 5m]\n\n" +
					"The exit code is 4 on timeout.\n\nexample: understudy files wait --standbys 2"},
			{Name: "versions", Usage: "list the kept versions of a file, or of everything in a directory", ArgsUsage: "PATH",
				Flags: []urfave.Flag{jsonFlag()}, Action: onManager(listVersions, "PATH"),
				UsageText: "understudy files versions [--json] PATH\n\nexample: understudy files versions /srv/app/files/report.pdf"},
			{Name: "restore", Usage: "restore files that were replaced or removed", ArgsUsage: "PATH", Action: onManager(restoreFiles, "PATH"),
				Flags: []urfave.Flag{&urfave.StringFlag{Name: "at", Usage: "restore the state at this `TIME`: \"2026-12-24 17:00\", or 2h for two hours ago"}},
				UsageText: "understudy files restore [--at TIME] PATH\n\n" +
					"Without --at, a file gets its previous version, and a directory gets back its removed files.\n" +
					"The command removes nothing, and keeps a version of every file that it overwrites.\n\n" +
					"example: understudy files restore --at 2h /srv/app/files/2026"},
			{Name: "conflicts", Usage: "list the files that two nodes changed independently",
				Flags: []urfave.Flag{jsonFlag()}, Action: onManager(listConflicts),
				UsageText: "understudy files conflicts [--json]\n\nexample: understudy files conflicts"},
			{Name: "confirm", Usage: "let a held removal of many files reach the other nodes",
				ArgsUsage: "FOLDER", Action: onManager(decideRemoval, "FOLDER"),
				UsageText: "understudy files confirm FOLDER\n\nexample: understudy files confirm /srv/app/files"},
			{Name: "refuse", Usage: "undo a held removal: the active node fetches the files again", ArgsUsage: "FOLDER",
				Action:    onManager(decideRemoval, "FOLDER"),
				UsageText: "understudy files refuse FOLDER\n\nexample: understudy files refuse /srv/app/files"},
		},
	}
}

func skipFilesFlag() urfave.Flag {
	return &urfave.BoolFlag{Name: "skip-files", Usage: "do not wait until the next active node has every file"}
}

// filesRow is the state of the files on one node.
type filesRow struct {
	Complete cluster.Tri       `json:"complete"`
	Lacks    *cluster.FilesLag `json:"lacks"` // null: not known
	Problem  string            `json:"problem,omitempty"`
	Unlinked string            `json:"unlinked,omitempty"`
	OldCopy  string            `json:"old_copy,omitempty"`
	Warnings []string          `json:"warnings,omitempty"`
}

// filesRowOf combines a node's own report with that of the active node, which also knows what an
// offline node lacks. If the report hides why the check files fails, the row has the check's
// output.
func filesRowOf(n health.Node, active cluster.FilesReport, hasActive bool) filesRow {
	own := n.Report.Files
	if !hasActive && own.Complete == cluster.Yes { // it may have compared with a reverted node
		own.Complete = cluster.Unknown
	}
	row := filesRow{Complete: own.Complete, Problem: own.Problem, Unlinked: own.Unlinked, Warnings: own.Warnings}
	if output, fails := n.Failure(cluster.CheckFiles); fails && n.Report.Files.KeepsUp() && own.Unlinked+own.OldCopy == "" {
		row.Problem = output
	}
	if lag := active.Peers[n.Name]; lag.Changes > own.Lacks.Changes {
		row.Complete, row.Lacks = cluster.No, &lag
	} else if own.Complete != cluster.Unknown {
		row.Lacks = &own.Lacks
	}
	if own.OldCopy != "" {
		row.Complete, row.OldCopy = cluster.No, own.OldCopy
		if row.Lacks != nil && row.Lacks.Changes == 0 { // only another manager knows what is missing
			row.Lacks = nil
		}
	}
	return row
}

// printFileNotes prints what is unusual about the files, below a table of the nodes.
func printFileNotes(w io.Writer, rows []nodeRow) {
	var notes []string
	for _, r := range rows {
		for _, problem := range []string{r.Files.Problem, r.Files.OldCopy, r.Files.Unlinked} {
			if problem != "" {
				notes = append(notes, r.Name+": "+cluster.OneLine(problem))
			}
		}
		if lag := r.Files.Lacks; lag != nil && lag.Changes > 0 {
			notes = append(notes, fmt.Sprintf("%s lacks %s", r.Name, lag))
		}
		for _, warning := range r.Files.Warnings {
			if !r.Kind.HasDatabase() { // it must not pass for the active node's advice
				warning = r.Name + ": " + warning
			}
			notes = append(notes, cluster.OneLine(warning))
		}
	}
	if len(notes) > 0 {
		fmt.Fprintf(w, "\nFiles: %s\n", strings.Join(notes, "\nFiles: "))
	}
}

func showFiles(c *urfave.Context, m *member, _ []string) error {
	o, err := m.overview(c.Context)
	if err != nil {
		return err
	}
	byNode := map[string]filesRow{}
	var lines [][]string
	for _, r := range o.rows {
		if !r.Kind.RunsApplication() {
			continue
		}
		byNode[r.Name] = r.Files
		lacks := []string{"-", "-", "-"}
		if lag := r.Files.Lacks; lag != nil {
			lacks = []string{strconv.Itoa(lag.Files), cluster.FormatBytes(lag.Bytes), lag.Age().Round(100 * time.Millisecond).String()}
		}
		lines = append(lines, append([]string{r.Name, r.State, r.Files.Complete.String()}, lacks...))
	}
	return show(c, byNode, func(w io.Writer) {
		table(w, "NAME STATE COMPLETE MISSING_FILES MISSING_BYTES OLDEST_CHANGE", lines)
		printFileNotes(w, o.rows)
	})
}

func waitFiles(c *urfave.Context, m *member, _ []string) error {
	count := c.Int("standbys")
	if count < 1 {
		return usagef("--standbys must be 1 or more")
	}
	ctx, cancel := withTimeout(c)
	defer cancel()
	from, _, err := m.activeNode(ctx)
	if err != nil {
		return err
	}
	if report, err := m.peers.Report(ctx, from); err == nil && report.Files.Unlinked != "" {
		return fmt.Errorf("on %s, %s", from.Name, cluster.OneLine(report.Files.Unlinked))
	}
	p := newProgress(c)
	return p.run("copy the files of "+from.Name+" to "+cluster.Plural(count, "standby"), func() error {
		return m.waitForFiles(ctx, p, from, cluster.FilesWait{Count: count, Full: true})
	})
}

// waitForFiles waits until other nodes have the files of from. Meanwhile it shows what they lack.
func (m *member) waitForFiles(ctx context.Context, p *progress, from cluster.Node, w cluster.FilesWait) error {
	done := make(chan error, 1)
	go func() { done <- m.peers.WaitFiles(ctx, from, w) }()
	for {
		select {
		case err := <-done:
			return err
		case <-time.After(2 * time.Second):
		}
		report, _ := m.peers.Report(ctx, from) // without one there is no progress to show
		for _, name := range slices.Sorted(maps.Keys(report.Files.Peers)) {
			if lag := report.Files.Peers[name]; lag.Changes > 0 && (len(w.Nodes) == 0 || slices.Contains(w.Nodes, name)) {
				p.Note(fmt.Sprintf("%s lacks %s", name, lag))
			}
		}
	}
}

// waitForSuccessor is waitForFiles for the commands that have --skip-files.
func (m *member) waitForSuccessor(ctx context.Context, p *progress, from cluster.Node, w cluster.FilesWait) error {
	if err := m.waitForFiles(ctx, p, from, w); err != nil {
		return fmt.Errorf("%w\nSee 'understudy files status'. Allow more time with --timeout, or continue without these files with --skip-files", err)
	}
	return nil
}

// warnOfUnmerged warns if the node to be removed may hold the only copy of some files.
func (m *member) warnOfUnmerged(c *urfave.Context, view cluster.View, name string) {
	on, ok := view.Active()
	if !ok {
		return
	}
	if report, _ := m.report(c.Context, on); slices.Contains(report.Files.Unmerged, name) {
		warnf(c, "the last files that were written on %s may be only on its disk. "+
			"If it cannot send them now, copy them to %s by hand; see \"Empty a host\" in docs/guides/remove.md.", name, on.Name)
	}
}

// filePath turns an argument into the path that all nodes know.
func (m *member) filePath(arg string) (cluster.FilePath, error) {
	abs, err := filepath.Abs(arg)
	return m.host.Layout.FilePath(abs), err
}

// printable quotes a path that contains control characters or other unprintable ones.
func printable[S ~string](p S) string {
	if quoted := strconv.Quote(string(p)); quoted[1:len(quoted)-1] != string(p) {
		return quoted
	}
	return string(p)
}

func printFiles(w io.Writer, files []cluster.File) {
	var lines [][]string
	for _, f := range files {
		lines = append(lines, []string{formatTime(f.Written), cluster.FormatBytes(f.Size), printable(f.Path)})
	}
	table(w, "WRITTEN SIZE PATH", lines)
}

func listConflicts(c *urfave.Context, m *member, _ []string) error {
	on, _, err := m.activeNode(c.Context)
	if err != nil {
		return err
	}
	list, err := m.peers.FileConflicts(c.Context, on)
	if err != nil {
		return err
	}
	return show(c, append([]cluster.File{}, list...), func(w io.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "There are no conflicts.")
			return
		}
		printFiles(w, list)
		fmt.Fprintf(w, "\nEach of these copies lost a conflict. On %s, compare it with the original: "+
			"the copy may be the right one.\nThen move it over the original, or out of the folder. "+
			"An application may fail on these names.\nSee \"Conflicts\" in docs/guides/files.md.\n", on.Name)
	})
}

func decideRemoval(c *urfave.Context, m *member, args []string) error {
	folder, pathErr := m.filePath(args[0])
	on, _, err := m.activeNode(c.Context)
	if err = errors.Join(pathErr, err); err != nil {
		return err
	}
	confirm := c.Command.Name == "confirm"
	switch files, err := m.peers.DecideRemoval(c.Context, on, folder, confirm); {
	case err != nil:
		return err
	case files == 0:
		fmt.Fprintf(out(c), "No removal is held in %s.\n", folder)
	case confirm:
		fmt.Fprintf(out(c), "The other nodes now remove %s. 'understudy files restore' can bring them back for %d days.\n",
			cluster.Plural(files, "file"), keepVersionsDays)
	default:
		fmt.Fprintf(out(c), "%s now fetches %s from the standbys; see 'understudy files status'.\n"+
			"The first files may have gone before the hold began. Find them with 'understudy files versions %s',\n"+
			"and bring each back with 'understudy files restore PATH'.\n", on.Name, cluster.Plural(files, "file"), folder)
	}
	return nil
}

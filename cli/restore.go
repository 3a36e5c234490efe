package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/node"
)

func restoreCommand() *urfave.Command {
	return &urfave.Command{
		Name: "restore", Usage: "take the database, the files and the configuration back to one moment", Action: onHost(restoreTo),
		Flags: []urfave.Flag{
			&urfave.StringFlag{Name: "at", Usage: "the `TIME`: \"yesterday 17:00\", \"2026-12-24 17:00:05\", 2h for two hours ago, or latest"},
			&urfave.BoolFlag{Name: "yes", Usage: "confirm the restore; alone, continue an unfinished one"},
			&urfave.BoolFlag{Name: "skip-standbys", Usage: "start the application before the standbys have the restored data"},
			&urfave.BoolFlag{Name: "skip-damaged", Usage: "leave the files whose backup is damaged as they are, and list them"},
			&urfave.BoolFlag{Name: "cancel", Usage: "give up an unfinished restore that has changed no data yet"},
			&urfave.StringFlag{Name: "to", Usage: "restore into the new directory `DIR`, and change nothing else"},
			&urfave.StringFlag{Name: "path", Usage: "with --to: only the file or directory `PATH`"},
			&urfave.StringFlag{Name: "table", Usage: "with --to: only the table `DATABASE:TABLE`, as SQL"},
			jsonFlag(),
		},
		UsageText: "understudy restore --at TIME [--yes]\nunderstudy restore --at TIME --to DIR [--path PATH] [--table DATABASE:TABLE]\n\n" +
			"Without --yes the command only says what it would do. With --yes it sets the present data aside,\n" +
			"restores, and makes this node active.\n" +
			"On a host without a cluster, it prepares the data for 'cluster start'.\n\n" +
			"example: understudy restore --at \"yesterday 17:00\"\n         understudy restore --at 2h --to /var/tmp/earlier --table redmine:issues",
	}
}

// onHost returns the action of a command that runs on a manager, or on a host without a cluster.
func onHost(do func(c *urfave.Context, h *restore.Host, args []string) error, names ...string) urfave.ActionFunc {
	return func(c *urfave.Context) error {
		args, err := exactArgs(c, names...)
		if err != nil {
			return err
		}
		host, err := openHost(c)
		if err != nil {
			return err
		}
		if host.HasLostState() {
			return node.ErrLostState
		}
		h := &restore.Host{Host: host, Show: newProgress(c)}
		// The restore of a snapshot may have been killed while it tore the cluster down or started
		// it.
		p, _ := h.Unfinished()
		r := host.Record
		isBetweenClusters := p != nil && p.IsTearingDown() && (!r.Member || len(r.Done) == 0)
		if !r.Member && !r.HasBegun() || isBetweenClusters {
			return do(c, h, args)
		}
		m, err := openManager(c)
		if err != nil {
			return err
		}
		defer m.close()
		h.Registry, h.Peers = m.reg, m.peers
		h.AddEvent = func(ctx context.Context, message string) error {
			return m.recordEvent(ctx, cluster.EventRestore, message, nil)
		}
		return do(c, h, args)
	}
}

// restoreTime reads --at. It is zero for "latest".
func restoreTime(c *urfave.Context) (time.Time, error) {
	if !c.IsSet("at") || c.String("at") == "" {
		return time.Time{}, usagef("--at is missing: give the time to restore; see 'understudy backup list'")
	}
	if c.String("at") == "latest" {
		return time.Time{}, nil
	}
	now := time.Now()
	at, err := parseTime(c, "at", now)
	if err == nil && at.After(now) {
		err = usagef("--at %s is in the future; it is %s now", formatTime(at), formatTime(now))
	}
	return at, err
}

func restoreTo(c *urfave.Context, h *restore.Host, _ []string) error {
	h.SkipDamaged = c.Bool("skip-damaged")
	switch {
	case c.Bool("cancel"):
		if err := h.Cancel(c.Context); err != nil {
			return err
		}
		fmt.Fprintln(out(c), "No restore is under way on this host now.")
		if h.Registry != nil { // the cluster learns of a restore only when that stops the application
			fmt.Fprintln(out(c), "If one is still preparing on another manager, interrupt it and run this command there.")
		}
		return nil
	case c.IsSet("to"):
		return extract(c, h)
	case c.IsSet("path") || c.IsSet("table"):
		return usagef("--path and --table need --to")
	}
	p, err := h.Unfinished()
	if err != nil {
		return err
	}
	switch {
	case p != nil && (p.IsTearingDown() || p.IsSnapshot() && !c.IsSet("at")):
		return fmt.Errorf("the restore of a snapshot is unfinished on this host; continue it with '%s'", p.Command())
	// A time such as "2h" means another moment now. So the same --at continues a restore only if
	// that restore has already stopped the application.
	case p == nil || p.At.IsZero() || c.IsSet("at") && (c.String("at") != p.What || !p.HasStopped() || h.CheckSameCluster(*p) != nil):
		if p, err = planRestore(c, h); err != nil {
			return err
		}
	case h.CheckSameCluster(*p) != nil:
		return h.CheckSameCluster(*p)
	case !c.Bool("yes"):
		return usagef("the restore of %s is unfinished; add --yes to continue it, or give it up with --cancel", formatTime(p.At))
	default:
		fmt.Fprintf(c.App.ErrWriter, "Continuing the restore of %s.\n", formatTime(p.At))
	}
	kept, err := h.ToTime(c.Context, *p, c.Bool("skip-standbys"))
	if err != nil {
		command := "understudy restore --yes"
		if h.SkipDamaged || restore.IsDamaged(err) {
			command += " --skip-damaged"
		}
		return withHowToContinue(c, err, h, command)
	}
	return show(c, map[string]any{"at": p.At, "kept": kept}, func(w io.Writer) {
		fmt.Fprintf(w, "The state of %s is restored.\n", formatTime(p.At))
		printInDoubtList(w, kept.InDoubt)
		printDamagedList(w, kept.Damaged)
		printKept(w, kept, h.Registry == nil)
	})
}

// planRestore says what a restore would do, and returns it if the operator has confirmed it.
func planRestore(c *urfave.Context, h *restore.Host) (*restore.Progress, error) {
	at, err := restoreTime(c)
	if err != nil {
		return nil, err
	}
	plan, err := h.Plan(c.Context, at)
	if err != nil {
		return nil, err
	}
	w := out(c)
	if c.Bool("json") {
		w = c.App.ErrWriter
	}
	printPlan(w, plan, h.Registry != nil)
	if !c.Bool("yes") {
		return nil, usagef("nothing was changed. To restore, run: understudy restore --at %s --yes", plan.At.Format(time.RFC3339Nano))
	}
	return &restore.Progress{What: c.String("at"), At: plan.At, Began: time.Now()}, nil
}

func printPlan(w io.Writer, p restore.Plan, inCluster bool) {
	count := func(files []cluster.FileVersion) string {
		return cluster.Plural(len(slices.DeleteFunc(slices.Clone(files), func(f cluster.FileVersion) bool { return f.Mode.IsDir() })), "file")
	}
	fmt.Fprintf(w, "This restores the state of %s (%s).\n\n", formatTime(p.At), p.At.Format("MST"))
	switch {
	case !inCluster && !p.Before.Unarchived && p.At.After(p.Before.At) && !p.LastArchived.IsZero() && p.LastArchived.Before(p.At):
		fmt.Fprintf(w, "Lost:      any commit since %s, when WAL was last archived\n", formatTime(p.LastArchived))
	case !p.Before.Unarchived || inCluster: // a cluster archives the rest, or refuses
		fmt.Fprintf(w, "Lost:      every commit of the last %s, and until the application has stopped\n", time.Since(p.At).Round(time.Second))
	case !p.LastArchived.IsZero() && p.LastArchived.Before(p.Before.At):
		fmt.Fprintf(w, "Lost:      at least every commit since %s, when WAL was last archived\n", formatTime(p.LastArchived))
	default: // the repository may be a copy with new times
		fmt.Fprintln(w, "Lost:      every commit after the end of the WAL archive")
	}
	if n := len(p.Files); n > 0 && p.Files[n-1].At.Equal(p.At) && !p.Before.Unarchived && p.LastArchived.After(p.At) {
		fmt.Fprintf(w, "           WAL was archived until %s. --at now keeps its commits, but no backup has their files.\n",
			formatTime(p.LastArchived))
	}
	fmt.Fprintf(w, "Database:  backup %s (%s), and the WAL since %s\n", p.Base.ID, cluster.FormatBytes(p.Base.Size), formatTime(p.Base.Ended))
	if p.Base.DamagedPages {
		fmt.Fprintln(w, "           This backup has DAMAGED pages, and no backup without damage reaches that time.")
	}
	fmt.Fprintf(w, "Files:     %s to bring back or replace, %s to remove\n", count(p.Changes.Write), count(p.Changes.Remove))
	if n := len(p.Changes.Stay); n > 0 {
		fmt.Fprintf(w, "           The restore leaves %s in place that the backup lacks, written before that time.\n", cluster.Plural(n, "file"))
	}
	var nearest []string
	for _, b := range []backups.FileBackup{p.Before, p.After} {
		if b.ID != "" && !b.Unarchived && !b.InGap && !b.At.Before(p.Database.Backups[0].Ended) {
			nearest = append(nearest, formatTime(b.At))
		}
	}
	switch {
	case p.Before.Unarchived:
		printUnarchived(w, p, inCluster)
	case p.Before.At.Equal(p.At) && !p.Before.Unmerged:
		fmt.Fprintln(w, "           This is a consistent point: the database is restored to when a backup of files began.")
	case inCluster:
		fmt.Fprintln(w, "           Files from between two backups come from the versions that file-sync keeps.")
	default:
		fmt.Fprintln(w, "           Files from between two backups may be missing.")
	}
	if p.Before.Unmerged || p.After.Unmerged {
		fmt.Fprintln(w, "           The backups of that time may lack files that only another node had.")
	}
	if len(nearest) > 0 && !p.Before.At.Equal(p.At) {
		fmt.Fprintf(w, "           Nearest consistent point: %s\n", strings.Join(nearest, ", or "))
	}
	printInDoubt(w, p.InDoubt)
	fmt.Fprint(w, "Kept:      the present database and the replaced files, until you delete them\n\n")
}

// printUnarchived explains a point whose backup of files is newer than the end of the WAL archive.
func printUnarchived(w io.Writer, p restore.Plan, inCluster bool) {
	fmt.Fprintln(w, "           This is NOT a consistent point: the WAL archive ends before the backup of files.")
	if inCluster && !p.IsDiscarded() {
		fmt.Fprintln(w, "           The restore first tries to archive the missing commits, and refuses if it cannot.")
	} else {
		fmt.Fprintln(w, "           Any commits in between are missing, so rows may refer to files that are gone.")
	}
	if p.Consistent.ID != "" {
		fmt.Fprintf(w, "           Last consistent point, without the later files and commits: --at %s\n",
			p.Consistent.At.Local().Format(time.RFC3339))
	}
}

func printInDoubt(w io.Writer, names []cluster.FilePath) {
	const shown = 10
	if len(names) == 0 {
		return
	}
	fmt.Fprintf(w, "In doubt:  %s may not have existed then, or had other content\n", cluster.Plural(len(names), "file"))
	for _, name := range names[:min(len(names), shown)] {
		fmt.Fprintf(w, "           %q\n", name)
	}
	if len(names) > shown {
		fmt.Fprintf(w, "           and %d more; the restore writes the whole list into a file\n", len(names)-shown)
	}
}

func printInDoubtList(w io.Writer, file string) {
	if file != "" {
		fmt.Fprintf(w, "Some files may not have existed then, or had other content. %s lists them.\n", file)
	}
}

func printDamagedList(w io.Writer, file string) {
	if file != "" {
		fmt.Fprintf(w, "Some files are NOT restored, because their backup is damaged. %s lists them.\n", file)
	}
}

func printKept(w io.Writer, kept restore.Kept, needsCluster bool) {
	fmt.Fprintf(w, "The former state is kept until you delete it:\n  %s\n", kept.Database)
	if kept.Files != "" {
		fmt.Fprintf(w, "  %s\n", kept.Files)
	}
	if !kept.UndoAt.IsZero() {
		fmt.Fprintf(w, "To undo this restore, run: understudy restore --at %s --yes\n", kept.UndoAt.Local().Format(time.RFC3339))
	}
	if needsCluster {
		fmt.Fprintln(w, "The application is stopped. Next, run 'understudy cluster start' here.")
	}
}

// withHowToContinue adds advice to the error of a restore that has left progress behind.
func withHowToContinue(c *urfave.Context, err error, h *restore.Host, command string) error {
	switch p, _ := h.Unfinished(); {
	case p == nil:
		return err
	case errors.Is(err, restore.ErrElsewhere): // --cancel now would end that restore
		return fmt.Errorf("%w\nThis command has changed no data. When that restore has ended, "+
			"run 'understudy restore --cancel' here to delete what this one has prepared.", err)
	case !h.IsStopped(c.Context):
		return fmt.Errorf("%w\nNo data was changed. Continue with '%s', or give up with 'understudy restore --cancel'.", err, command)
	}
	return fmt.Errorf("%w\nThe application is stopped. Fix the cause, and continue with '%s'.", err, command)
}

func extract(c *urfave.Context, h *restore.Host) error {
	var e restore.Extract
	var atErr, dirErr error
	e.At, atErr = restoreTime(c)
	e.Dir, dirErr = filepath.Abs(c.String("to"))
	if err := cmp.Or(atErr, dirErr); err != nil {
		return err
	}
	if c.IsSet("path") {
		abs, err := filepath.Abs(c.String("path"))
		if e.Path = h.Layout.FilePath(abs); err != nil {
			return err
		}
	}
	if e.Database, e.Table, _ = strings.Cut(c.String("table"), ":"); c.IsSet("table") && (e.Database == "" || e.Table == "") {
		return usagef("--table must look like DATABASE:TABLE, or DATABASE:SCHEMA.TABLE")
	}
	got, err := h.Extract(c.Context, e)
	if err != nil {
		return err
	}
	return show(c, got, func(w io.Writer) {
		fmt.Fprintf(w, "The state of %s is in %s.\n", formatTime(got.At), e.Dir)
		if got.Files != "" {
			fmt.Fprintf(w, "The files are below %s.\n", filepath.Join(got.Files, string(e.Path)))
		}
		printInDoubtList(w, got.InDoubt)
		printDamagedList(w, got.Damaged)
		if got.Table != "" {
			fmt.Fprintf(w, "%s creates the table with its rows. Load it into another database, and copy what you need.\n", got.Table)
		}
		if pg := h.Config.Postgres; got.Database != "" {
			fmt.Fprintf(w, "To look into the database:\n  sudo -u %[1]s %[2]s/pg_ctl start -D %[3]s\n"+
				"  sudo -u %[1]s psql -h %[3]s -p 5432\n  sudo -u %[1]s %[2]s/pg_ctl stop -D %[3]s\n",
				pg.User, pg.BinDir, got.Database)
		}
	})
}

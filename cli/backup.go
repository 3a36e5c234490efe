package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/registry"
)

func backupCommand() *urfave.Command {
	schedules := []urfave.Flag{jsonFlag(), &urfave.BoolFlag{Name: "off", Usage: "stop all backups and WAL archiving, until the next 'backup create'"}}
	for _, t := range backups.Tasks() {
		schedules = append(schedules, &urfave.StringFlag{Name: string(t), Usage: "the `SCHEDULE` of the " + t.Noun() + ", or off"})
	}
	return &urfave.Command{
		Name: "backup", Usage: "back up the database, the files and the configuration",
		Subcommands: []*urfave.Command{
			{Name: "create", Usage: "take a backup now; the first one also turns on the schedules and WAL archiving", Action: onManager(createBackup),
				Flags: []urfave.Flag{&urfave.BoolFlag{Name: "take-over",
					Usage: "use a repository that belonged to another cluster, or an empty one in the place of the former"}},
				UsageText: "understudy backup create [--take-over]\n\n" +
					"A standby does the work if one can. The backup continues if you interrupt the command.\n\nexample: understudy backup create"},
			{Name: "list", Usage: "list the backups, and the times that can be restored", Action: listBackups,
				Flags:     []urfave.Flag{jsonFlag(), &urfave.BoolFlag{Name: "all", Usage: "list every backup of files"}},
				UsageText: "understudy backup list [--all] [--json]\n\nexample: understudy backup list"},
			{Name: "verify", Usage: "read the whole repository, and check every checksum", Action: onManager(verifyBackups),
				UsageText: "understudy backup verify\n\nexample: understudy backup verify"},
			{Name: "delete", Usage: "delete a backup, and those that depend on it", ArgsUsage: "ID", Action: onManager(deleteBackup, "ID"),
				Flags:     []urfave.Flag{&urfave.BoolFlag{Name: "yes", Usage: "confirm the deletion"}},
				UsageText: "understudy backup delete --yes ID\n\nexample: understudy backup delete --yes 20261224-020004F"},
			{Name: "schedule", Usage: "show or change when backups and drills run, and show how they ended",
				Flags: schedules, Action: onManager(scheduleBackups),
				UsageText: "understudy backup schedule [--database SCHEDULE] [--files SCHEDULE] [--wal SCHEDULE] [--drill SCHEDULE]\n\n" +
					"A SCHEDULE has the five fields of a crontab line, or looks like \"@every 15m\". Its times are in UTC,\n" +
					"unless it begins with a zone.\n\n" +
					"example: understudy backup schedule --database \"TZ=Europe/Berlin 30 3 * * *\" --files \"@every 5m\""},
			{Name: "drill", Usage: "restore the newest backup beside the cluster, and compare the two", Action: onManager(drillBackups),
				UsageText: "understudy backup drill\n\nexample: understudy backup drill"},
		},
	}
}

// runTask asks a node to run a task, and shows its progress and its result.
func (m *member) runTask(c *urfave.Context, p *progress, name string, t backups.Task) error {
	var run backups.Run
	err := p.run(name, func() (err error) {
		run, err = backup.RunNow(c.Context, m.reg, t, p.Tick)
		return err
	})
	if err == nil && run.Result != "" {
		fmt.Fprintf(out(c), "%s, on %s: %s\n", t, run.Node, run.Result)
	}
	return err
}

func createBackup(c *urfave.Context, m *member, _ []string) error {
	repo, err := backup.Open(m.host)
	if err != nil {
		return err
	}
	p := newProgress(c)
	if err := p.run("open the repository", func() error { return repo.TurnOn(c.Context, m.reg, c.Bool("take-over")) }); err != nil {
		return err
	}
	// In this order, the time of the files is one that the database can reach.
	if err := m.runTask(c, p, "back up the database", backups.Database); err != nil {
		return err
	}
	if err := m.runTask(c, p, "back up the files", backups.Files); err != nil {
		return err
	}
	return m.runTask(c, p, "archive the latest commits", backups.WAL)
}

func drillBackups(c *urfave.Context, m *member, _ []string) error {
	return m.runTask(c, newProgress(c), "restore the newest backup, and compare it", backups.Drill)
}

// listBackups also works on a host without a cluster.
func listBackups(c *urfave.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	h, err := openHost(c)
	if err != nil {
		return err
	}
	repo, err := backup.Open(h)
	if err != nil {
		return err
	}
	all, err := listAndWarn(c, repo)
	if err != nil {
		return err
	}
	bases, files := append([]backups.BaseBackup{}, all.Database.Backups...), append([]backups.FileBackup{}, all.Files...)
	return show(c, map[string]any{"database": bases, "files": files}, func(w io.Writer) {
		var lines [][]string
		for _, b := range bases {
			kind := map[bool]string{true: "database, full", false: "database, changes"}[b.Full]
			if b.DamagedPages {
				kind += ", damaged pages"
			}
			lines = append(lines, []string{formatTime(b.Ended), b.ID, kind, b.Node, cluster.FormatBytes(b.Size), cluster.FormatBytes(b.Stored)})
		}
		for i, b := range files {
			if c.Bool("all") || i == 0 || i == len(files)-1 {
				lines = append(lines, []string{formatTime(b.At), b.ID[:8], "files", b.Node, "-", "-"})
			}
		}
		slices.SortStableFunc(lines, func(a, b []string) int { return strings.Compare(a[0], b[0]) })
		table(w, "TIME ID HOLDS NODE SIZE STORED", lines)
		if len(files) > 2 && !c.Bool("all") {
			fmt.Fprintf(w, "\n--all lists %s of files in between.", cluster.Plural(len(files)-2, "more backup"))
		}
		if len(bases) > 0 {
			fmt.Fprintf(w, "\n'understudy restore --at TIME' can go back to %s.\n", formatTime(bases[0].Ended))
		}
	})
}

// listAndWarn lists a repository, and warns if it has unreadable backups or two histories.
func listAndWarn(c *urfave.Context, repo *backup.Repository) (backup.Contents, error) {
	all, err := repo.List(c.Context)
	if err != nil {
		return all, err
	}
	if err := all.CheckReadable(); err != nil {
		warnf(c, "%v", err)
	}
	two, err := repo.TwoHistories(c.Context, all.Database)
	if two != "" {
		warnf(c, "%v", two)
	}
	return all, err
}

func verifyBackups(c *urfave.Context, m *member, _ []string) error {
	repo, err := backup.Open(m.host)
	if err != nil {
		return err
	}
	var gaps []backups.Segment
	if err := newProgress(c).run("read the repository", func() (err error) {
		gaps, err = repo.Verify(c.Context, m.reg)
		return err
	}); err != nil {
		return err
	}
	if _, err := listAndWarn(c, repo); err != nil {
		return err
	}
	for _, s := range gaps {
		fmt.Fprintf(out(c), "The archive lacks WAL from segment %s on. The times from there to the next backup cannot be restored.\n", s.Name())
	}
	fmt.Fprintln(out(c), "All checksums are right, and the WAL since the newest backup has no gap.")
	return nil
}

func deleteBackup(c *urfave.Context, m *member, args []string) error {
	repo, err := backup.Open(m.host)
	if err != nil {
		return err
	}
	all, err := repo.List(c.Context)
	if err != nil {
		return err
	}
	id := args[0]
	isBase := slices.ContainsFunc(all.Database.Backups, func(b backups.BaseBackup) bool { return b.ID == id })
	state, err := registry.RetryRead(c.Context, m.reg.Backups.Get)
	switch {
	case err != nil:
		return err
	case !isBase && !slices.ContainsFunc(all.Files, func(b backups.FileBackup) bool { return b.ID == id || b.ID[:8] == id }):
		return fmt.Errorf("there is no backup %q; see 'understudy backup list --all'", id)
	case !c.Bool("yes"):
		return usagef("this permanently deletes backup %s and the backups that depend on it; add --yes to confirm", id)
	case isBase && state.Runs[backups.Database].IsRunning(time.Now()):
		return errors.New("a backup of the database is running; repeat the command when it has ended")
	case isBase:
		err = repo.Database.Delete(c.Context, id)
	default:
		err = repo.Files.Delete(c.Context, func(string) {}, id)
	}
	if err != nil {
		return err
	}
	fmt.Fprintf(out(c), "Backup %s is deleted.\n", id)
	return m.recordEvent(c.Context, cluster.EventBackup, "backup "+id+" was deleted", nil)
}

// scheduleRow is one task, as 'backup schedule' shows it.
type scheduleRow struct {
	Schedule string    `json:"schedule"`
	Next     time.Time `json:"next,omitzero"`
	backups.Run
}

func scheduleBackups(c *urfave.Context, m *member, _ []string) error {
	changes := map[backups.Task]string{}
	for _, t := range backups.Tasks() {
		if text := c.String(string(t)); c.IsSet(string(t)) {
			if _, err := cluster.ParseSchedule(text); err != nil && text != backups.Off {
				return usagef("--%s: %w", t, err)
			}
			changes[t] = text
		}
	}
	state, err := registry.RetryRead(c.Context, func(ctx context.Context) (backups.State, error) {
		return m.reg.Backups.Update(ctx, func(s *backups.State) {
			if s.Schedules == nil {
				s.Schedules = map[backups.Task]string{}
			}
			if maps.Copy(s.Schedules, changes); c.Bool("off") {
				s.Since = time.Time{}
			}
		})
	})
	if err == nil && c.Bool("off") {
		err = m.recordEvent(c.Context, cluster.EventBackup, "backups are off", nil)
	}
	for t, text := range changes {
		if err == nil {
			err = m.recordEvent(c.Context, cluster.EventBackup, fmt.Sprintf("the schedule of the %s is now %s", t.Noun(), text), nil)
		}
	}
	if err != nil {
		return err
	}
	return printSchedules(c, state)
}

func printSchedules(c *urfave.Context, state backups.State) error {
	rows, lines := map[backups.Task]scheduleRow{}, [][]string{}
	for _, t := range backups.Tasks() {
		row := scheduleRow{state.Schedule(t), state.Next(t, time.Now()), state.Runs[t]}
		result := row.Result
		if row.IsRunning(time.Now()) {
			result = "running: " + cmp.Or(row.Progress, "working")
		} else if row.Error != "" {
			result = "FAILED: " + row.Error
		}
		rows[t] = row
		lines = append(lines, []string{string(t), row.Schedule, formatTime(row.Next), formatTime(row.Succeeded), orDash(row.Node), orDash(result)})
	}
	return show(c, rows, func(w io.Writer) {
		table(w, "TASK SCHEDULE NEXT LAST_SUCCESS NODE RESULT", lines)
		if state.Since.IsZero() {
			fmt.Fprintf(w, "\nNothing runs: %v.\n", backup.ErrOff)
			return
		}
		for _, name := range slices.Sorted(maps.Keys(state.Nodes)) {
			if n := state.Nodes[name]; !n.IsAlive(time.Now()) {
				fmt.Fprintf(w, "\nThe backup-runner of %s has been silent since %s.\n", name, formatTime(n.Seen))
			} else if n.Problem != "" {
				fmt.Fprintf(w, "\n%s cannot use the repository: %s\n", name, n.Problem)
			}
		}
	})
}

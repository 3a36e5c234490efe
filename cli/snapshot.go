package cli

import (
	"fmt"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cluster"
)

func snapshotCommand() *urfave.Command {
	return &urfave.Command{
		Name: "snapshot", Usage: "move the application's data to another host, as one file",
		Subcommands: []*urfave.Command{
			{Name: "create", Usage: "write the database, the files and the configuration into one file", ArgsUsage: "FILE",
				Action: onHost(createSnapshot, "FILE"),
				UsageText: "understudy snapshot create FILE\n\nIn a cluster, run it on the active node.\n" +
					"The file is not encrypted, and holds the application's secrets.\n" +
					"If you do not trust the application's database roles, stop the application first.\n" +
					"During the dump, a connected role can run its code as a superuser.\n\n" +
					"example: understudy snapshot create /var/tmp/redmine.zip"},
			{Name: "restore", Usage: "replace the data of this host; its cluster may have no other member", ArgsUsage: "FILE",
				Action: onHost(restoreSnapshot, "FILE"),
				Flags:  []urfave.Flag{&urfave.BoolFlag{Name: "yes", Usage: "confirm the restore, or continue it"}},
				UsageText: "understudy snapshot restore [--yes] FILE\n\nWithout --yes the command only says what it would do.\n\n" +
					"example: understudy snapshot restore --yes /var/tmp/redmine.zip"},
		},
	}
}

func createSnapshot(c *urfave.Context, h *restore.Host, args []string) error {
	m, err := h.CreateSnapshot(c.Context, args[0])
	if err == nil {
		fmt.Fprintf(out(c), "%s holds the database of PostgreSQL %d, and %s and directories.\n",
			args[0], m.Postgres, cluster.Plural(len(m.Files), "file"))
	}
	return err
}

func restoreSnapshot(c *urfave.Context, h *restore.Host, args []string) error {
	if _, err := h.CheckAlone(c.Context); err != nil {
		return err
	}
	s, err := restore.OpenSnapshot(args[0])
	if err != nil {
		return err
	}
	defer s.Close()
	p, err := h.Unfinished()
	if err != nil {
		return err
	}
	if what := s.Created.Format(time.RFC3339Nano); p == nil {
		p = &restore.Progress{What: what, Began: time.Now()}
	} else if p.What != what {
		p = &restore.Progress{What: what, Began: time.Now(), Former: p.Former}
	}
	fmt.Fprintf(out(c), "The snapshot is from %s, by understudy %s with PostgreSQL %d.\n"+
		"It replaces the database, the files and the configuration of this host. The present ones are kept.\n",
		formatTime(s.Created), cluster.OneLine(s.Understudy), s.Postgres)
	h.WarnOfUnlisted(s.Files)
	h.WarnOfUnsaved(s.Files)
	inCluster := h.Registry != nil || p.Former != nil
	if inCluster {
		fmt.Fprintln(out(c), "The cluster is created again with its options. It gets a new CA, and has no users and no backups.")
		fmt.Fprintln(out(c), "UNLOGGED tables lose their rows.")
	}
	if !c.Bool("yes") {
		return usagef("nothing was changed; add --yes to confirm")
	}
	kept, err := h.FromSnapshot(c.Context, s, *p)
	if err != nil {
		return withHowToContinue(c, err, h, "understudy snapshot restore --yes "+args[0])
	}
	fmt.Fprintln(out(c), "The snapshot is restored.")
	printKept(out(c), kept, !inCluster)
	return nil
}

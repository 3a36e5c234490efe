package cli

import (
	"cmp"
	"fmt"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/membership"
)

func teardownCommand() *urfave.Command {
	return &urfave.Command{
		Name: "teardown", Usage: "undo the cluster setup on the last member, a removed one, or one that has lost its state",
		UsageText: "understudy cluster teardown [options] --yes\n\n" +
			"The command keeps the database and the folders, and restores PostgreSQL's original configuration.\n" +
			"On the last member it then starts PostgreSQL.\n" +
			"It disables the daemons and deletes understudy's certificates, roles and replication slots.\n" +
			"It keeps divergence exports and file versions, and prints their paths.\n\n" +
			"example: understudy cluster teardown --yes",
		Flags: []urfave.Flag{
			&urfave.BoolFlag{Name: "yes", Usage: "confirm the teardown, which cannot be undone"},
			&urfave.BoolFlag{Name: "force",
				Usage: "skip the checks for other members and for the writes of a minority, and skip a database that does not start"},
			timeoutFlag(300 * time.Second),
		},
		Action: func(c *urfave.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			h, err := openHost(c)
			if err != nil {
				return err
			}
			name, hasRecord := cmp.Or(h.Record.Node.Name, "the host"), h.Record.Node.Name != ""
			if !c.Bool("yes") && (hasRecord || membership.HasLeftovers(h)) {
				return usagef("this removes %s from its cluster; add --yes to confirm", name)
			}
			ctx, cancel := withTimeout(c)
			defer cancel()
			left, err := membership.Teardown(ctx, h, c.Bool("force"), newProgress(c).Step)
			for _, warning := range left.Warnings {
				warnf(c, "%s", warning)
			}
			for _, dir := range left.Dirs {
				fmt.Fprintf(out(c), "kept, because it may be the only copy: %s\n", dir)
			}
			if err != nil {
				return fmt.Errorf("tear down %s: %w", name, err)
			}
			fmt.Fprintf(out(c), "%s no longer belongs to a cluster.\n", name)
			switch {
			case !hasRecord:
				fmt.Fprintf(out(c), "Its data is kept, and its application is stopped, because the cluster may run on without it.\n"+
					"If the cluster still lists this host, run 'understudy cluster nodes remove NAME' on a manager.\n"+
					"To join again, empty this host; %s.\n", membership.SeeEmptyHost)
			case !h.Record.Removed && h.Record.Node.Kind.HasDatabase():
				fmt.Fprintf(out(c), "%s runs with its original configuration. Check that your own units are enabled.\n", h.Config.Postgres.Unit)
			case h.Record.Node.Kind.HasDatabase():
				fmt.Fprintf(out(c), "%s stays stopped, because this host counts as removed. Its data is kept.\n", h.Config.Postgres.Unit)
			}
			return nil
		},
	}
}

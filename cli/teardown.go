package cli

import (
	"fmt"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
)

func teardownCommand() *urfave.Command {
	return &urfave.Command{
		Name: "teardown", Usage: "undo the cluster setup on the last member, or on a removed one",
		UsageText: "understudy cluster teardown [options] --yes\n\nThe command keeps the database and the folders, and restores PostgreSQL's original configuration.\nOn the last member it then starts PostgreSQL.\n" +
			"It disables the daemons and deletes understudy's certificates, roles and replication slots.\nIt keeps divergence exports and file versions, and prints their paths.\n\n" +
			"example: understudy cluster teardown --yes",
		Flags: []urfave.Flag{
			&urfave.BoolFlag{Name: "yes", Usage: "confirm the teardown, which cannot be undone"},
			&urfave.BoolFlag{Name: "force", Usage: "skip the check for other members, if too many hosts are permanently lost"},
			timeoutFlag(300 * time.Second),
		},
		Action: func(c *urfave.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			h, err := node.OpenQuiet(c.String("root"))
			if err != nil {
				return err
			}
			if !c.Bool("yes") && h.Record.Node.Name != "" {
				return usagef("this removes %s from its cluster; add --yes to confirm", h.Record.Node.Name)
			}
			ctx, cancel := withTimeout(c)
			defer cancel()
			name, unit, removed := h.Record.Node.Name, h.Config.Postgres.Unit, h.Record.Removed || !h.Record.Node.Kind.HasDatabase()
			left, err := membership.Teardown(ctx, h, c.Bool("force"), newProgress(c).Step)
			for _, dir := range left {
				fmt.Fprintf(out(c), "kept, because it may be the only copy: %s\n", dir)
			}
			if err != nil {
				return fmt.Errorf("tear down %s: %w", name, err)
			}
			fmt.Fprintf(out(c), "%s no longer belongs to a cluster.\n", name)
			if !removed {
				fmt.Fprintf(out(c), "%s runs with its original configuration. Check that your own units are enabled.\n", unit)
			}
			return nil
		},
	}
}

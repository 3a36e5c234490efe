package demo

import (
	"context"
	"errors"
	"fmt"

	"github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/dev"
)

// Command returns "understudy-test demo".
func Command() *cli.Command {
	return &cli.Command{
		Name:  "demo",
		Usage: "show two failovers and a hand-over while a client writes",
		Description: "Creates a cluster of three nodes, kills the active PostgreSQL, then the whole active node, then hands\n" +
			"over, while a writer writes; checks every row on every node; prints what happened and takes it down.\n" +
			"Exits with 0 only if no acknowledged write is lost and every node is back.\n" +
			"Example:\n   understudy-test demo --keep",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "dir", Usage: "the cluster's folder; it must not hold a cluster yet", Value: dev.DefaultDir() + "-demo"},
			&cli.StringFlag{Name: "first-address", Usage: "address of the first node; the others follow it", Value: dev.DefaultFirstAddress},
			&cli.StringFlag{Name: "bin", Usage: "folder of understudy's binaries", DefaultText: "the folder of this executable"},
			&cli.BoolFlag{Name: "keep", Usage: "leave the cluster up"},
		},
		Action: func(c *cli.Context) error {
			if c.Args().Present() {
				return cli.Exit(fmt.Errorf("%w: 'understudy-test demo' takes no arguments", dev.ErrUsage), 2)
			}
			err := Run(c.Context, Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"), Keep: c.Bool("keep"), Out: c.App.Writer,
			})
			switch {
			case errors.Is(err, dev.ErrUsage):
				return cli.Exit(err, 2)
			case errors.Is(err, context.Canceled):
				return cli.Exit("the demo was interrupted", 1)
			}
			return err
		},
	}
}

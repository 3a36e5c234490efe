package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/test/bench"
	"github.com/understudy-ha/understudy/test/chaos"
	"github.com/understudy-ha/understudy/test/demo"
)

// withCluster completes a command that creates its own cluster. It adds the flags that place the
// cluster, rejects arguments, and maps errors to exit codes.
func withCluster(command *cli.Command) *cli.Command {
	command.Flags = append([]cli.Flag{
		&cli.StringFlag{Name: "dir", Usage: "the cluster's folder; it must not hold a cluster yet", Value: dev.DefaultDir() + "-" + command.Name},
		&cli.StringFlag{Name: "first-address", Usage: "address of the first node; the others follow it", Value: dev.DefaultFirstAddress},
		&cli.StringFlag{Name: "bin", Usage: "folder of understudy's binaries", DefaultText: "the folder of this executable"},
	}, command.Flags...)
	run := command.Action
	command.Action = func(c *cli.Context) error {
		if c.Args().Present() {
			return cli.Exit(fmt.Errorf("%w: 'understudy-test %s' takes no arguments", dev.ErrUsage, command.Name), 2)
		}
		err := run(c)
		switch {
		case errors.Is(err, dev.ErrUsage):
			return cli.Exit(err, 2)
		case errors.Is(err, context.Canceled):
			return cli.Exit("the run was interrupted", 1)
		}
		return err
	}
	return command
}

func optionsFlag() cli.Flag {
	return &cli.StringSliceFlag{Name: "options", Usage: "options of the cluster, such as check_ttl_multiplier=0.5"}
}

func witnessFlag() cli.Flag {
	return &cli.BoolFlag{Name: "witness", Usage: "use two managers and a witness instead of three managers"}
}

// only returns the names that --only selects, or all if the flag is not set.
func only(c *cli.Context, all []string) []string {
	if !c.IsSet("only") {
		return all
	}
	return strings.Split(c.String("only"), ",")
}

func demoCommand() *cli.Command {
	return withCluster(&cli.Command{
		Name:  "demo",
		Usage: "show two failovers and a hand-over while a client writes",
		Description: `Creates a cluster of three nodes. While a client writes, it kills the primary, then the active
node, and then hands over. It checks every row on every node and prints what happened.
Exits with 0 only if no acknowledged write is lost and every node is back.
Example:
   understudy-test demo --keep`,
		Flags: []cli.Flag{&cli.BoolFlag{Name: "keep", Usage: "leave the cluster up"}, witnessFlag()},
		Action: func(c *cli.Context) error {
			return demo.Run(c.Context, demo.Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"),
				Keep: c.Bool("keep"), Witness: c.Bool("witness"), Out: c.App.Writer,
			})
		},
	})
}

func benchCommand() *cli.Command {
	return withCluster(&cli.Command{
		Name:  "bench",
		Usage: "measure outages, idle cost and throughput of a cluster on this machine",
		Description: `Creates a cluster of three nodes, and injects each fault repeatedly while a client writes.
As root, it also cuts off the active node. It then measures the idle daemons, pgbench against
a PostgreSQL that is configured by hand, and how fast files reach the standbys. On request, it
measures how a crashed node rejoins with a database of 1 GB or 10 GB.
Fails if acknowledged data is lost or the cluster does not recover, but never because of speed.
Example:
   understudy-test bench --runs 5 --only kill-postgres,idle --json figures.json`,
		Flags: []cli.Flag{
			optionsFlag(), witnessFlag(),
			&cli.IntFlag{Name: "runs", Usage: "how often to repeat each measurement", Value: 5},
			&cli.StringFlag{Name: "only", Usage: "some of " + strings.Join(bench.Parts(), ","), DefaultText: "all except those that need much disk"},
			&cli.DurationFlag{Name: "thaw-after", Usage: "how long a frozen node stays frozen", Value: time.Minute},
			&cli.StringFlag{Name: "json", Usage: "also write the figures to this file; with -, print them instead of the tables"},
		},
		Action: func(c *cli.Context) error {
			return bench.Run(c.Context, bench.Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"),
				Cluster: c.StringSlice("options"), Only: only(c, nil), Runs: c.Int("runs"), ThawAfter: c.Duration("thaw-after"),
				Witness: c.Bool("witness"), JSON: c.String("json"), Out: c.App.Writer, Progress: c.App.ErrWriter,
			})
		},
	})
}

func chaosCommand() *cli.Command {
	return withCluster(&cli.Command{
		Name:  "chaos",
		Usage: "inject faults into a cluster under load, and check what its clients saw",
		Description: `Creates a cluster and injects random faults while clients read and write: kills, freezes,
partitions and full disks, also during promotions and copies. A seed determines the faults.
After every round the cluster must recover, the history must be linearizable, and every node
must have every acknowledged write. Partitions and full disks are skipped without root.
Exits with 1 if a guarantee was broken, and prints where the logs are kept.
Example:
   sudo understudy-test chaos --minutes 60 --seed 1`,
		Flags: []cli.Flag{
			optionsFlag(),
			&cli.IntFlag{Name: "nodes", Usage: "how many nodes", Value: 3},
			&cli.Float64Flag{Name: "minutes", Usage: "start no new round of faults after this time", Value: 60},
			&cli.Int64Flag{Name: "seed", Usage: "seed for all random choices", Value: 1},
			&cli.IntFlag{Name: "jobs", Usage: "also enqueue this many short jobs, and a long one for every 200"},
			&cli.StringFlag{Name: "only", Usage: "some of " + strings.Join(chaos.Kinds(), ","), DefaultText: "all"},
			&cli.BoolFlag{Name: "json", Usage: "print the record of the run as JSON"},
		},
		Action: func(c *cli.Context) error {
			_, err := chaos.Run(c.Context, chaos.Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"),
				Cluster: c.StringSlice("options"), Only: only(c, chaos.Kinds()), Nodes: c.Int("nodes"), Seed: c.Int64("seed"), Jobs: c.Int("jobs"),
				For:  time.Duration(c.Float64("minutes") * float64(time.Minute)),
				JSON: c.Bool("json"), Out: c.App.Writer, Progress: c.App.ErrWriter,
			})
			return err
		},
	})
}

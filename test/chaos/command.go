package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/dev"
)

// Command returns "understudy-test chaos".
func Command() *cli.Command {
	return &cli.Command{
		Name:  "chaos",
		Usage: "inject faults into a cluster under load, and check what its clients saw",
		Description: "Creates a cluster and injects random faults, determined by a seed: kills, freezes, partitions, full disks, at any\n" +
			"time and in the middle of promotions and copies. Clients write and read meanwhile. After every round everything is\n" +
			"healed, the cluster has to recover, and the history has to be linearizable, with all that was acknowledged on every node.\n" +
			"Exits with 1 if a guarantee was broken, and prints where the logs are kept. Partitions and full disks\n" +
			"need root, and are skipped without it.\n" +
			"Example:\n   sudo understudy-test chaos --minutes 60 --seed 1",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "dir", Usage: "the cluster's folder; it must not hold a cluster yet", Value: dev.DefaultDir() + "-chaos"},
			&cli.StringFlag{Name: "first-address", Usage: "address of the first node; the others follow it", Value: dev.DefaultFirstAddress},
			&cli.StringFlag{Name: "bin", Usage: "folder of understudy's binaries", DefaultText: "the folder of this executable"},
			&cli.StringSliceFlag{Name: "options", Usage: "options of the cluster, such as check_ttl_multiplier=0.5"},
			&cli.IntFlag{Name: "nodes", Usage: "how many nodes", Value: 3},
			&cli.Float64Flag{Name: "minutes", Usage: "start no new round of faults after this time", Value: 60},
			&cli.Int64Flag{Name: "seed", Usage: "seed for all random choices", Value: 1},
			&cli.StringFlag{Name: "only", Usage: "some of " + strings.Join(Kinds(), ","), DefaultText: "all"},
			&cli.BoolFlag{Name: "json", Usage: "print the record of the run as JSON"},
		},
		Action: func(c *cli.Context) error {
			ctx, cancel := signal.NotifyContext(c.Context, os.Interrupt, syscall.SIGTERM)
			defer cancel()
			o := Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"), Nodes: c.Int("nodes"),
				For: time.Duration(c.Float64("minutes") * float64(time.Minute)), Seed: c.Int64("seed"), Only: Kinds(), JSON: c.Bool("json"),
				Cluster: c.StringSlice("options"), Out: c.App.Writer, Progress: c.App.ErrWriter,
			}
			if c.IsSet("only") {
				o.Only = strings.Split(c.String("only"), ",")
			}
			err := o.check()
			if err == nil && c.Args().Present() {
				err = fmt.Errorf("%w: 'understudy-test chaos' takes no arguments", dev.ErrUsage)
			}
			if err == nil {
				_, err = Run(ctx, o)
			}
			switch {
			case errors.Is(err, dev.ErrUsage):
				return cli.Exit(err, 2)
			case errors.Is(err, context.Canceled):
				return cli.Exit("the run was interrupted", 1)
			}
			return err
		},
	}
}

func (o Options) check() error {
	switch {
	case o.For <= 0:
		return fmt.Errorf("%w: --minutes must be more than 0", dev.ErrUsage)
	case o.Nodes < 3:
		return fmt.Errorf("%w: --nodes %d: at least 3, so that one may fail", dev.ErrUsage, o.Nodes)
	case len(weightedFaults(machine(), o.Only)) == 0:
		return fmt.Errorf("%w: --only %s: no selected fault is possible on this machine", dev.ErrUsage, strings.Join(o.Only, ","))
	}
	for _, kind := range o.Only {
		if !slices.Contains(Kinds(), kind) {
			return fmt.Errorf("%w: --only %s: choose from %s", dev.ErrUsage, kind, strings.Join(Kinds(), ", "))
		}
	}
	return nil
}

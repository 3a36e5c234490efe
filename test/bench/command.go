package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/dev"
)

// Command returns "understudy-test bench".
func Command() *cli.Command {
	return &cli.Command{
		Name:  "bench",
		Usage: "measure outages, idle cost and throughput of a cluster on this machine",
		Description: "Creates a cluster of three nodes and injects each fault repeatedly, under a writer; cuts the\n" +
			"active node off (as root); then measures the idle daemons, and pgbench beside a PostgreSQL that is\n" +
			"configured by hand; then how files reach the standbys.\n" +
			"Only on request: how a node rejoins with a database of 1 GB or 10 GB\n" +
			"after a crash.\n" +
			"Fails if acknowledged data is lost or the cluster does not recover, but never because of speed.\n" +
			"Example:\n   understudy-test bench --runs 5 --only kill-postgres,idle --json figures.json",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "dir", Usage: "the cluster's folder; it must not hold a cluster yet", Value: dev.DefaultDir() + "-bench"},
			&cli.StringFlag{Name: "first-address", Usage: "address of the first node; the others follow it", Value: dev.DefaultFirstAddress},
			&cli.StringFlag{Name: "bin", Usage: "folder of understudy's binaries", DefaultText: "the folder of this executable"},
			&cli.StringSliceFlag{Name: "options", Usage: "options of the cluster, such as check_ttl_multiplier=0.5"},
			&cli.IntFlag{Name: "runs", Usage: "how often each thing is measured", Value: 5},
			&cli.StringFlag{Name: "only", Usage: "some of " + strings.Join(Parts(), ","), DefaultText: "all except those that need much disk"},
			&cli.DurationFlag{Name: "thaw-after", Usage: "how long a frozen node stands still", Value: time.Minute},
			&cli.StringFlag{Name: "json", Usage: "write the figures to this file as well; - for the output, in place of the tables"},
		},
		Action: func(c *cli.Context) error {
			o := Options{
				Dir: c.String("dir"), FirstAddress: c.String("first-address"), Bin: c.String("bin"), Cluster: c.StringSlice("options"),
				Runs: c.Int("runs"), ThawAfter: c.Duration("thaw-after"), JSON: c.String("json"), Out: c.App.Writer, Progress: c.App.ErrWriter,
			}
			if c.IsSet("only") {
				o.Only = strings.Split(c.String("only"), ",")
			}
			err := o.check()
			if err == nil && c.Args().Present() {
				err = fmt.Errorf("%w: 'understudy-test bench' takes no arguments", dev.ErrUsage)
			}
			if err == nil {
				err = Run(c.Context, o)
			}
			switch {
			case errors.Is(err, dev.ErrUsage):
				return cli.Exit(err, 2)
			case errors.Is(err, context.Canceled):
				return cli.Exit("the measurement was interrupted", 1)
			}
			return err
		},
	}
}

func (o Options) check() error {
	if o.Runs < 1 {
		return fmt.Errorf("%w: --runs %d: must be at least 1", dev.ErrUsage, o.Runs)
	}
	if o.ThawAfter < 0 {
		return fmt.Errorf("%w: --thaw-after %s: must not be negative", dev.ErrUsage, o.ThawAfter)
	}
	for _, p := range o.Only {
		if !slices.Contains(Parts(), p) {
			return fmt.Errorf("%w: --only %s: choose from %s", dev.ErrUsage, p, strings.Join(Parts(), ", "))
		}
	}
	return nil
}

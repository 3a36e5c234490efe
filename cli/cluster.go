package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
)

func clusterCommand() *urfave.Command {
	return &urfave.Command{
		Name: "cluster", Usage: "create, join, inspect and manage a cluster",
		Subcommands: []*urfave.Command{
			startCommand(), joinCommand(), teardownCommand(), statusCommand(), checkCommand(), nodesCommand(),
			setActiveCommand(), optionsCommand(), tokenCommand(), pauseCommand(), resumeCommand(),
			maintenanceCommand(), eventsCommand(), explainCommand(), drillCommand(),
		},
	}
}

func identityFlags() []urfave.Flag {
	return []urfave.Flag{
		&urfave.StringFlag{Name: "cluster-host-ip",
			Usage: "the `IP` address at which the other members reach this host (default: node.address of understudy.yaml)"},
		&urfave.StringFlag{Name: "cluster-node-name", Usage: "the `NAME` of this node (default: derived from its address)"},
		optionsFlag(),
	}
}

func timeoutFlag(d time.Duration) urfave.Flag {
	return &urfave.DurationFlag{Name: "timeout", Value: d, Usage: "give up after this `DURATION`; you can safely run the command again"}
}

func startCommand() *urfave.Command {
	return &urfave.Command{
		Name: "start", Usage: "create a cluster with this host and its data as the active node",
		UsageText: "understudy cluster start [options]\n\nexample: understudy cluster start --cluster-host-ip 10.0.0.1 --cluster-node-name alpha",
		Flags: append(identityFlags(), timeoutFlag(900*time.Second),
			&urfave.BoolFlag{Name: "discard-unlogged", Usage: "accept that UNLOGGED tables lose their rows"}),
		Action: func(c *urfave.Context) error {
			if _, err := exactArgs(c); err != nil {
				return err
			}
			o, err := validOptions(c.StringSlice("options"), false)
			if err != nil {
				return err
			}
			h, r, err := prepareRequest(c, o)
			if err != nil {
				return err
			}
			restoring := &restore.Host{Host: h}
			if p, _ := restoring.Unfinished(); p != nil && !h.Record.Member {
				return cmp.Or(restoring.CheckSameCluster(*p), fmt.Errorf("a restore on this host is not finished; "+
					"continue it with '%s', or give it up with 'understudy restore --cancel'", p.Command()))
			}
			if r.DiscardUnlogged = c.Bool("discard-unlogged"); r.DiscardUnlogged {
				r.Options = cluster.Options{"allow_unlogged": "true"}.With(r.Options)
			}
			ctx, cancel := withTimeout(c)
			defer cancel()
			if err := membership.Start(ctx, h, r, newProgress(c).Step); err != nil {
				return withNextStep(err, "start", h)
			}
			printWarnings(out(c), walRoomWarning(ctx, h), unloggedWarning(ctx, h), mappedWarning(h), mountedWarning(h), attributesWarning(h))
			fmt.Fprintf(out(c), "%s is the active node of cluster %s.\n"+
				"Next, run 'understudy cluster token create' here, then 'understudy cluster join --token-file - %s' on each other host.\n",
				h.Record.Node.Name, h.Record.Info.ID, h.Record.Node.Address)
			return nil
		},
	}
}

func joinCommand() *urfave.Command {
	return &urfave.Command{
		Name: "join", Usage: "add this empty host to a cluster, as a standby, a runner or a witness", ArgsUsage: "[ADDRESS]...",
		UsageText: "understudy cluster join [options] --token-file FILE [ADDRESS]...\n\n" +
			"Run 'understudy cluster token create' on a manager to get a token.\n" +
			"ADDRESS is the IP address of any manager. With several, the command takes the first that answers.\n" +
			"Without one, it looks for the cluster on the local network.\n\n" +
			"example: understudy cluster join --cluster-host-ip 10.0.0.2 --cluster-node-name beta --token-file - 10.0.0.1\n" +
			"         understudy cluster join --cluster-host-ip 10.0.0.4 --kind runner --token-file /root/token 10.0.0.1 10.0.0.2\n" +
			"         understudy cluster join --cluster-host-ip 10.0.0.3 --kind witness --token-file -",
		Flags: append(identityFlags(),
			&urfave.DurationFlag{Name: "timeout", Usage: "give up after this `DURATION`; an unfinished clone then starts again when you repeat the command",
				DefaultText: "no limit for the clone, " + joinStepTimeout.String() + " for each other step"},
			&urfave.StringFlag{Name: "token-file", Usage: "read the join token from `FILE`; - is standard input"},
			&urfave.StringFlag{Name: "token",
				Usage:   "the join `TOKEN`; every user of this host can read command lines, so prefer --token-file",
				EnvVars: []string{"UNDERSTUDY_TOKEN"}},
			&urfave.BoolFlag{Name: "from-backup", Usage: "restore the database from the backups instead of copying it from the active node"},
			&urfave.StringFlag{Name: "kind",
				Usage: "`KIND` of member: manager; runner, which has no database; or witness, which only votes " +
					"(default: node.kind of understudy.yaml)"}),
		Action: func(c *urfave.Context) error {
			args, err := parseArgs(c)
			if err != nil {
				return err
			}
			token, err := joinToken(c)
			if err != nil {
				return err
			}
			o, err := validOptions(c.StringSlice("options"), true)
			if err != nil {
				return err
			}
			h, r, err := prepareRequest(c, o)
			if err != nil {
				return err
			}
			r.Token, r.Contacts = token, args
			ctx, cancel := withJoinTimeout(c, &r)
			defer cancel()
			p := newProgress(c)
			if c.Bool("from-backup") {
				repo, err := backup.Open(h)
				if err != nil {
					return err
				}
				r.Seed = func(ctx context.Context, pg *pgrepl.Server, dir string) error {
					return repo.RestoreStandby(ctx, pg, dir, p.Tick)
				}
			}
			if err := membership.Join(ctx, h, r, p.Step, p.Note); err != nil {
				return withNextStep(err, "join", h)
			}
			became := "standby"
			if kind := h.Record.Node.Kind; kind != cluster.Manager {
				became = string(kind)
			}
			fmt.Fprintf(out(c), "%s is a %s of cluster %s.\n", h.Record.Node.Name, became, h.Record.Info.ID)
			printWarnings(out(c), compatibilityWarning(ctx, h), walRoomWarning(ctx, h))
			return nil
		},
	}
}

// joinStepTimeout limits each step of a join without --timeout, except the clone.
const joinStepTimeout = 15 * time.Minute

// withJoinTimeout applies --timeout to the whole join. Without that flag it sets r.StepTimeout.
func withJoinTimeout(c *urfave.Context, r *membership.Request) (context.Context, context.CancelFunc) {
	if c.IsSet("timeout") {
		return withTimeout(c)
	}
	r.StepTimeout = joinStepTimeout
	return context.WithCancel(c.Context)
}

// printWarnings prints each warning that is not empty.
func printWarnings(w io.Writer, warnings ...string) {
	for _, warning := range warnings {
		if warning != "" {
			fmt.Fprintf(w, "warning: %s.\n", cluster.OneLine(warning))
		}
	}
}

// walRoomWarning is empty unless this host's disk is known to be too small for the WAL that
// PostgreSQL may keep. Only root and PostgreSQL's user can find that out.
func walRoomWarning(ctx context.Context, h *node.Host) string {
	return postgresWarning(ctx, h, func(ctx context.Context, pg *pgrepl.Server) string {
		warning, _ := pg.Settings.CheckRoomForWAL(ctx)
		return warning
	})
}

// unloggedWarning is empty unless the application is known to have UNLOGGED tables. 'cluster start'
// refuses only those that have rows at that time.
func unloggedWarning(ctx context.Context, h *node.Host) string {
	return postgresWarning(ctx, h, func(ctx context.Context, pg *pgrepl.Server) string {
		if !pg.Setup.HasUnlogged(ctx, h.Config.JobsDatabase) {
			return ""
		}
		return "the database has UNLOGGED tables: every failover and hand-over empties them, and backups lack their rows. " +
			`Unless they are caches, make them LOGGED; see "UNLOGGED tables" in docs/guides/join.md`
	})
}

// postgresWarning returns the result of check, or "" if this host has no database or check hangs.
func postgresWarning(ctx context.Context, h *node.Host, check func(context.Context, *pgrepl.Server) string) string {
	if !h.Record.Node.Kind.HasDatabase() {
		return ""
	}
	pg, err := h.Postgres()
	if err != nil {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	done := make(chan string, 1)
	go func() { // doctor must also answer if the disk hangs
		defer pg.Close()
		done <- check(ctx, pg)
	}()
	select {
	case warning := <-done:
		return warning
	case <-ctx.Done():
		return ""
	}
}

// compatibilityWarning is empty unless this host has other collations, or lacks an extension.
func compatibilityWarning(ctx context.Context, h *node.Host) string {
	if !h.Record.Node.Kind.HasDatabase() {
		return ""
	}
	pg, err := h.Postgres()
	if err != nil {
		return err.Error()
	}
	defer pg.Close()
	ctx, cancel := context.WithTimeout(ctx, joinStepTimeout)
	defer cancel()
	mismatch, err := pg.Monitor.CheckCompatibility(ctx)
	if err != nil {
		return err.Error()
	}
	return mismatch
}

// prepareRequest validates the flags of start and join, and opens the host. For a witness it first
// writes understudy.yaml, if that is missing.
func prepareRequest(c *urfave.Context, o cluster.Options) (*node.Host, membership.Request, error) {
	r := membership.Request{Name: c.String("cluster-node-name"), Address: c.String("cluster-host-ip"),
		Kind: cluster.Kind(c.String("kind")), Options: cluster.Options{}.With(o)}
	if r.Address != "" {
		if err := cluster.CheckAddress(r.Address); err != nil {
			return nil, r, usagef("--cluster-host-ip: %w", err)
		}
	}
	if r.Name != "" {
		if err := cluster.CheckName(r.Name); err != nil {
			return nil, r, usagef("--cluster-node-name: %w", err)
		}
	}
	if os.Getuid() != 0 && c.String("root") == "/" {
		return nil, r, errors.New("this command changes the host and must be run as root, for instance with sudo")
	}
	if r.Kind == cluster.Witness {
		if err := node.ConfigureWitness(c.String("root")); err != nil {
			return nil, r, err
		}
	}
	h, err := openHost(c)
	return h, r, err
}

func withTimeout(c *urfave.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.Context, c.Duration("timeout"))
}

// withNextStep adds advice to an error of start or join.
func withNextStep(err error, command string, h *node.Host) error {
	var meanwhile string
	if command == "start" && h.Record.HasBegun() && len(h.Config.Services.Leader) > 0 {
		meanwhile = "\nThe leader units may be stopped. They start when the command has finished."
	}
	switch {
	case errors.Is(err, membership.ErrMember), errors.Is(err, membership.ErrNotEmpty):
		return err
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("interrupted; run 'understudy cluster %s' with the same options to continue%s", command, meanwhile)
	case h.Record.HasBegun():
		return fmt.Errorf("%w\nCompleted steps are kept. Fix the cause and repeat the same command to continue.%s", err, meanwhile)
	}
	return err
}

package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/backup"
	"github.com/understudy-ha/understudy/backup/restore"
	"github.com/understudy-ha/understudy/cli/lateflags"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/monitor/remote"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/registry"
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
	return &urfave.DurationFlag{Name: "timeout", Value: d, Usage: "give up after this `TIME`; you can safely run the command again"}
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
			h, r, err := request(c, o)
			if err != nil {
				return err
			}
			if p, _ := (&restore.Host{Host: h}).Unfinished(); p != nil && !h.Record.Member {
				return errors.New("a restore on this host is not finished; " +
					"continue it with 'understudy restore --yes', or give it up with 'understudy restore --cancel'")
			}
			r.DiscardUnlogged = c.Bool("discard-unlogged")
			ctx, cancel := withTimeout(c)
			defer cancel()
			if err := membership.Start(ctx, h, r, newProgress(c).Step); err != nil {
				return withNextStep(err, "start", h)
			}
			printWarnings(out(c), walRoomWarning(ctx, h))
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
		UsageText: "understudy cluster join [options] --token-file FILE [ADDRESS]...\n\nRun 'understudy cluster token create' on a manager to get a token.\n" +
			"ADDRESS is the IP address of any manager. With several, the command takes the first that answers.\n" +
			"Without one, it looks for the cluster on the local network.\n\n" +
			"example: understudy cluster join --cluster-host-ip 10.0.0.2 --cluster-node-name beta --token-file - 10.0.0.1\n" +
			"         understudy cluster join --cluster-host-ip 10.0.0.4 --kind runner --token-file /root/token 10.0.0.1 10.0.0.2\n" +
			"         understudy cluster join --cluster-host-ip 10.0.0.3 --kind witness --token-file -",
		Flags: append(identityFlags(),
			&urfave.DurationFlag{Name: "timeout", Usage: "give up after this `TIME`; an unfinished clone then starts again when you repeat the command",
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
			args, err := lateflags.Args(c)
			if err != nil {
				return usagef("%w; see '%s --help'", err, c.Command.HelpName)
			}
			token, err := joinToken(c)
			if err != nil {
				return err
			}
			o, err := validOptions(c.StringSlice("options"), true)
			if err != nil {
				return err
			}
			h, r, err := request(c, o)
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
			printWarnings(out(c), collationWarning(ctx, h), walRoomWarning(ctx, h))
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

// printWarnings prints those that are not empty.
func printWarnings(w io.Writer, warnings ...string) {
	for _, warning := range warnings {
		if warning != "" {
			fmt.Fprintf(w, "Warning: %s.\n", warning)
		}
	}
}

// walRoomWarning is empty unless this host's disk is known to be too small for the WAL that
// PostgreSQL may keep. Only root and PostgreSQL's user can find that out.
func walRoomWarning(ctx context.Context, h *node.Host) string {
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
		warning, _ := pg.Settings.CheckRoomForWAL(ctx)
		done <- warning
	}()
	select {
	case warning := <-done:
		return warning
	case <-ctx.Done():
		return ""
	}
}

// collationWarning is empty unless this host may sort text differently from the database's indexes.
func collationWarning(ctx context.Context, h *node.Host) string {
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
	mismatch, err := pg.Monitor.CheckCollations(ctx)
	if err != nil {
		return err.Error()
	}
	return mismatch
}

func request(c *urfave.Context, o cluster.Options) (*node.Host, membership.Request, error) {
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
	h, err := node.OpenQuiet(c.String("root"))
	return h, r, err
}

func withTimeout(c *urfave.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.Context, c.Duration("timeout"))
}

// withNextStep adds advice to an error of start or join.
func withNextStep(err error, command string, h *node.Host) error {
	switch {
	case errors.Is(err, membership.ErrMember), errors.Is(err, membership.ErrNotEmpty):
		return err
	case errors.Is(err, context.Canceled):
		return fmt.Errorf("interrupted; run 'understudy cluster %s' with the same options to continue", command)
	case len(h.Record.Done) > 1:
		return fmt.Errorf("%w\nCompleted steps are kept. Fix the cause and repeat the same command to continue.", err)
	}
	return err
}

const joinAgain = "to join again, empty this host and use 'understudy cluster join'; " + membership.SeeEmptyHost

// member is this host's view of its cluster.
type member struct {
	host  *node.Host
	reg   *registry.Client
	peers *api.Client
}

func openMember(c *urfave.Context) (*member, error) {
	h, err := node.OpenQuiet(c.String("root"))
	if err != nil {
		return nil, err
	}
	switch r := h.Record; {
	case r.Node.Name == "" || len(r.Done) <= 1:
		return nil, h.NotMember()
	case r.Removed:
		return nil, fmt.Errorf("%s was removed from the cluster; %s", r.Node.Name, joinAgain)
	case !r.Member:
		return nil, fmt.Errorf("an unfinished 'understudy cluster %s' is on this host; repeat that command to finish it", r.Command)
	}
	if os.Getenv(remote.PersonVariable) != "" {
		h.UseMonitorToken()
	}
	m := &member{host: h}
	if m.reg, err = h.Registry(); err != nil {
		return nil, err
	}
	if m.peers, err = h.Peers(); err != nil {
		return nil, err
	}
	warnOfCertificate(c.App.ErrWriter, h, time.Now())
	return m, nil
}

// openManager is openMember for commands that change the cluster's state in Consul. It refuses to
// run on a runner or a witness.
func openManager(c *urfave.Context) (*member, error) {
	m, err := openMember(c)
	if err != nil || m.host.Record.Node.Kind == cluster.Manager {
		return m, err
	}
	defer m.close()
	view, err := m.view(c.Context)
	if err != nil {
		return nil, err
	}
	self := m.host.Record.Node
	return nil, fmt.Errorf("%s is a %s and may not change the cluster; run the command on a manager: %s",
		self.Name, self.Kind, strings.Join(view.Managers(), ", "))
}

func (m *member) close() { m.reg.Close() }

// onMember returns the action of a command that runs on a member and takes the named arguments.
func onMember(do func(c *urfave.Context, m *member, args []string) error, args ...string) urfave.ActionFunc {
	return on(openMember, do, args)
}

// onManager is onMember for commands that only a manager may run.
func onManager(do func(c *urfave.Context, m *member, args []string) error, args ...string) urfave.ActionFunc {
	return on(openManager, do, args)
}

func on(open func(*urfave.Context) (*member, error), do func(c *urfave.Context, m *member, args []string) error, args []string) urfave.ActionFunc {
	return func(c *urfave.Context) error {
		given, err := exactArgs(c, args...)
		if err != nil {
			return err
		}
		m, err := open(c)
		if err != nil {
			return err
		}
		defer m.close()
		return do(c, m, given)
	}
}

// retrying reads from Consul, and retries while Consul elects a leader.
type retrying struct{ reg *registry.Client }

// View reads the cluster's state.
func (r retrying) View(ctx context.Context) (cluster.View, error) {
	view, err := registry.RetryRead(ctx, r.reg.Store.View)
	if err != nil {
		return view, err
	}
	return view, view.CheckMembers()
}

// Events reads the cluster's history.
func (r retrying) Events(ctx context.Context, since time.Time) ([]cluster.Event, error) {
	return registry.RetryRead(ctx, func(ctx context.Context) ([]cluster.Event, error) {
		return r.reg.Events.List(ctx, since)
	})
}

// view reads the cluster's state. It retries while Consul elects a leader.
func (m *member) view(ctx context.Context) (v cluster.View, err error) {
	v, err = registry.RetryRead(ctx, m.reg.Store.View)
	if err == nil {
		err = node.SameCluster(m.host.Record, v)
	} else {
		err = withAddressHint(withVotersHint(err, m.host.Verdict()), m.host.Record.Node)
	}
	if err != nil {
		return v, fmt.Errorf("read the cluster's state from Consul on %s: %w", m.host.Record.Node.Name, err)
	}
	if t, removed := v.Removed[m.host.Record.Node.Name]; removed {
		return v, fmt.Errorf("%s was removed from the cluster by %s at %s; %s", t.Node, t.By, t.At.Local().Format(time.DateTime), joinAgain)
	}
	return v, nil
}

// withVotersHint adds consul-watcher's findings to an error of Consul.
func withVotersHint(err error, v cluster.VerdictReport) error {
	if v.UnusableLeader != "" && v.UnusableLeader != cluster.AnyLeader { // the error may be a timeout
		return fmt.Errorf("%w\nConsul's leader is on %s. This node hears it, but gets no answers. Check the firewall and the MTU between them. "+
			"If no node is active, run 'systemctl stop understudy-consul' on %[2]s; "+
			"see \"Consul's leader does not answer\" in docs/guides/troubleshooting.md", err, v.UnusableLeader)
	}
	if len(v.Reached) == 0 || !errors.Is(err, registry.ErrUnavailable) {
		return err
	}
	if v.Verdict != cluster.Majority {
		return fmt.Errorf("%w\nconsul-watcher says: %s", err, v.Reason)
	}
	return fmt.Errorf("%w\nMost voters answer (%s). Check 'systemctl status understudy-consul' on them. If it runs there, restart it on one after the other. "+
		"If that does not help, see \"Consul's data was deleted\" in docs/guides/troubleshooting.md", err, strings.Join(v.Reached, ", "))
}

// withAddressHint adds a likely cause to an error of Consul, if this host lacks the node's address.
func withAddressHint(err error, self cluster.Node) error {
	if !node.LacksAddress(self.Address) {
		return err
	}
	return fmt.Errorf("%w\nThis host lacks %s, the address of %s; check 'ip address'. Is it a clone of %[3]s? "+
		"Then never give it that address; see \"A host is a clone\" in docs/guides/troubleshooting.md", err, self.Address, self.Name)
}

// checkNoRestore refuses a change of the pause or of maintenance, which a restore overrides.
func checkNoRestore(v cluster.View) error {
	if r := v.Restore(); r != nil {
		return fmt.Errorf("%s; finish that first with 'understudy restore --yes' on %s", r, r.Node)
	}
	return nil
}

// active returns the node that holds the lock and is ready, or an error that wraps errNoActive.
func active(v cluster.View) (cluster.Node, error) {
	n, ok := v.Active()
	switch {
	case ok:
		return n, nil
	case v.Paused():
		return n, fmt.Errorf("%w with the lock, and a pause elects none; "+
			"fix what 'understudy cluster check' reports, or run 'understudy cluster resume'", errNoActive)
	}
	return n, fmt.Errorf("%w at the moment; see 'understudy cluster nodes list'", errNoActive)
}

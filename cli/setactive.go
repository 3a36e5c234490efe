package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

func setActiveCommand() *urfave.Command {
	return &urfave.Command{
		Name: "set-active", Usage: "hand over to another node", ArgsUsage: "NAME",
		UsageText: "understudy cluster set-active [--timeout 60s] [--skip-files] [--allow-data-loss] NAME\n\n" +
			"example: understudy cluster set-active beta",
		Flags: []urfave.Flag{timeoutFlag(60 * time.Second), skipFilesFlag(),
			&urfave.BoolFlag{Name: "allow-data-loss",
				Usage: "if no node is active and none can be elected, promote NAME even if it lacks acknowledged commits"}},
		Action: onMember(setActive, "NAME"),
	}
}

func setActive(c *urfave.Context, m *member, args []string) error {
	ctx, cancel := withTimeout(c)
	defer cancel()
	view, err := m.view(ctx)
	if err != nil {
		return err
	}
	target := args[0]
	if _, ok := view.Nodes[target]; !ok {
		return unknownNode(target)
	}
	if err := checkCanBeActive(view, target); err != nil {
		return err
	}
	p := newProgress(c)
	if err := m.prepareOutdated(ctx, p, view.Nodes[target], c.Bool("allow-data-loss")); err != nil {
		return err
	}
	from, err := active(view)
	step, name := func() error { return m.handOver(ctx, p, from, target, c.Bool("skip-files")) }, "hand over from "+from.Name+" to "+target
	switch {
	case err != nil && c.Bool("allow-data-loss"):
		step, name = func() error { return m.peers.Force(ctx, view.Nodes[target]) }, "promote "+target+" and allow data loss"
	case err != nil:
		return withHowToPromote(err, view, target)
	case from.Name == target:
		fmt.Fprintf(out(c), "%s is the active node already\n", target)
		return nil
	default:
		if err := m.waitForApplication(ctx, p, view.Nodes[target]); err != nil {
			return err
		}
		if state, err := m.reg.Backups.Get(ctx); err == nil { // no hand-over depends on the backups
			fmt.Fprint(out(c), archiveWarning(state, target))
		}
	}
	began := time.Now()
	if err := p.run(name, func() error {
		if err := step(); err != nil {
			return err
		}
		return m.waitUntilActive(ctx, target)
	}); err != nil {
		return err
	}
	fmt.Fprintf(out(c), "%s is the active node (%d ms)\n", target, time.Since(began).Milliseconds())
	if r, err := m.peers.Report(ctx, view.Nodes[target]); err == nil && r.Warning != "" {
		printWarnings(out(c), target+": "+r.Warning)
	}
	if p := failbackTarget(view); p != "" && p != target {
		fmt.Fprintf(out(c), "%s is the preferred primary and becomes active again when it is healthy; see 'understudy cluster options list'\n", p)
	}
	return nil
}

// withHowToPromote adds advice to the error that no node is active.
func withHowToPromote(err error, view cluster.View, target string) error {
	if view.Paused() {
		return err
	}
	if r := view.Restore(); r != nil {
		return fmt.Errorf("%w\n%s. Wait for that restore. If it was interrupted, run 'understudy restore --yes' on %s", err, r, r.Node)
	}
	return fmt.Errorf("%w\n'understudy cluster status' says why no node is elected. If you cannot correct that, "+
		"add --allow-data-loss. That gives up all commits that %s lacks, even those that a running node has", err, target)
}

// failbackTarget returns the preferred primary if it can become active by itself, or "".
func failbackTarget(view cluster.View) string {
	name := view.Options("").Get("preferred_primary")
	if view.Paused() || !slices.Contains(view.Managers(), name) || view.Options(name).Bool("no_failover") {
		return ""
	}
	return name
}

// archiveWarning returns the lines that warn of a hand-over while archiving fails, or "". Only the
// active node archives, and it skips the WAL that it lacks.
func archiveWarning(s backups.State, target string) string {
	if s.Since.IsZero() || s.Archive.Problem == "" {
		return ""
	}
	return "warning: archiving of WAL fails. If " + target + " has joined, or was cloned or rewound, " +
		"since that began, it may lack older WAL.\n" +
		"To avoid a gap in the archive, a manager that has kept its database must be active when the repository returns.\n"
}

// checkCanBeActive returns an error if name is a member without a database.
func checkCanBeActive(view cluster.View, name string) error {
	if kind := view.Nodes[name].Kind; !kind.HasDatabase() {
		return fmt.Errorf("%s is a %s and cannot be active; choose a manager: %s", name, kind, strings.Join(view.Managers(), ", "))
	}
	return nil
}

// handOver asks the active node to hand over. That node waits for the files itself; the command
// waits for them first only to show the progress, and what is missing.
func (m *member) handOver(ctx context.Context, p *progress, from cluster.Node, target string, skipFiles bool) error {
	if !skipFiles {
		if err := m.peers.SetActive(ctx, from, api.SetActiveRequest{Node: target, Check: true}); err != nil {
			return err
		}
		w := cluster.FilesWait{Count: 1, Nodes: []string{target}, Full: true}
		if err := m.waitForSuccessor(ctx, p, from, w); err != nil {
			return err
		}
	}
	return m.peers.SetActive(ctx, from, api.SetActiveRequest{Node: target, Why: handOverReason(), SkipFiles: skipFiles})
}

// waitUntilActive waits until target accepts clients.
func (m *member) waitUntilActive(ctx context.Context, target string) error {
	watching, stop := context.WithCancel(ctx)
	defer stop()
	isActive := func(v cluster.View) bool { return v.Leader.Held && v.Leader.Ready && v.Leader.Node == target }
	var last cluster.View
	_ = m.reg.Store.Watch(watching, func(v cluster.View) { // fails only when stopped
		if last = v; isActive(v) || v.Elected.Node != target {
			stop()
		}
	}, nil)
	switch {
	case isActive(last):
		return nil
	case ctx.Err() != nil:
		return fmt.Errorf("%s was elected, but is not active yet: %w; see 'understudy cluster nodes list'", target, ctx.Err())
	}
	return fmt.Errorf("%s was elected but failed to take over, so %s was elected next; "+
		"'understudy cluster events --since 10m' says why", target, last.Elected.Node)
}

package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

func waitCommand() *urfave.Command {
	return &urfave.Command{
		Name: "wait", Usage: "wait until members have caught up with the active node's data and files", ArgsUsage: "[NAME]...",
		UsageText: "understudy cluster nodes wait [--timeout 5m] [NAME]...\n\n" +
			"Without NAME the command waits for all members. Use it in scripts that write on the active node\n" +
			"and then need the result on another node. The exit code is 4 on timeout.\n\nexample: understudy cluster nodes wait beta",
		Flags:  []urfave.Flag{timeoutFlag(5 * time.Minute)},
		Action: waitNodes,
	}
}

func waitNodes(c *urfave.Context) error {
	names, err := parseArgs(c)
	if err != nil {
		return err
	}
	m, err := openMember(c)
	if err != nil {
		return err
	}
	defer m.close()
	ctx, cancel := withTimeout(c)
	defer cancel()
	view, err := m.view(ctx)
	if err != nil {
		return err
	}
	if names, err = nodesToWaitFor(view, names); err != nil {
		return err
	}
	from, err := active(view)
	if err != nil {
		return err
	}
	p := newProgress(c)
	return p.run("wait for "+strings.Join(names, ", "), func() error {
		if err := m.waitForCatchUp(ctx, view, from, names); err != nil {
			return err
		}
		others := slices.DeleteFunc(names, func(name string) bool { return name == from.Name || view.Nodes[name].Kind == cluster.Witness })
		return m.waitForFiles(ctx, p, from, cluster.FilesWait{Count: len(others), Nodes: others, Full: true})
	})
}

// nodesToWaitFor returns the named members, or all of them. It drops repeated names, because each
// costs a request per round, and a viewer of the dashboard may send thousands.
func nodesToWaitFor(view cluster.View, names []string) ([]string, error) {
	if len(names) == 0 {
		return slices.Sorted(maps.Keys(view.Nodes)), nil
	}
	for _, name := range names {
		if _, ok := view.Nodes[name]; !ok {
			return nil, unknownNode(name)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(names))), nil
}

// waitForCatchUp waits until the nodes have replayed the active node's current WAL and keep up with
// its files.
func (m *member) waitForCatchUp(ctx context.Context, view cluster.View, active cluster.Node, names []string) error {
	upTo, err := currentLSN(ctx, func() (cluster.Report, error) { return m.peers.Report(ctx, active) })
	if err != nil {
		return fmt.Errorf("ask %s, the active node, for its WAL position: %w", active.Name, err)
	}
	lacking := []string{"no node has answered"}
	err = wait.Until(ctx, 250*time.Millisecond, func() (bool, error) {
		if found := m.describeLags(ctx, view, upTo, names); ctx.Err() == nil {
			lacking = found
		}
		return len(lacking) == 0, nil
	})
	if err != nil {
		return fmt.Errorf("%w: %s", err, strings.Join(lacking, "; "))
	}
	return nil
}

// currentLSN returns a node's end of WAL, as observed after this call began. A report has only the
// last observation, which may be older than the caller's commit.
func currentLSN(ctx context.Context, report func() (cluster.Report, error)) (wal.LSN, error) {
	var r cluster.Report
	var began time.Time // by that node's clock
	err := wait.Until(ctx, 100*time.Millisecond, func() (_ bool, err error) {
		if r, err = report(); err != nil {
			return false, err
		}
		began = cmp.Or(began, r.Clock)
		return r.Position.LSN > 0 && (r.ObservedAt.IsZero() || r.ObservedAt.After(began)), nil
	})
	return r.Position.LSN, err
}

// describeLags describes each node that lacks files, or WAL up to upTo.
func (m *member) describeLags(ctx context.Context, view cluster.View, upTo wal.LSN, names []string) []string {
	each := make([]string, len(names))
	var all sync.WaitGroup
	for i, name := range names {
		all.Go(func() {
			r, err := m.report(ctx, view.Nodes[name])
			if err != nil {
				each[i] = fmt.Sprintf("%s does not answer: %v", name, err)
			} else if what := describeLag(view.Nodes[name].Kind, r, upTo); what != "" {
				each[i] = name + " " + what
			}
		})
	}
	all.Wait()
	return slices.DeleteFunc(each, func(s string) bool { return s == "" })
}

// describeLag describes what a node lacks, or returns "".
func describeLag(kind cluster.Kind, r cluster.Report, upTo wal.LSN) string {
	switch {
	case kind == cluster.Manager && !r.Open && !r.Streaming:
		return fmt.Sprintf("is %s, and does not stream: %s", r.State, cmp.Or(r.Reason, "see 'understudy cluster status'"))
	case kind == cluster.Manager && r.Position.LSN < upTo:
		return fmt.Sprintf("is %d bytes behind", upTo-r.Position.LSN)
	case r.Streaming && r.Replayed > 0 && r.Replayed < upTo:
		return fmt.Sprintf("has %d bytes to replay", upTo-r.Replayed)
	case kind != cluster.Witness && !r.Files.KeepsUp():
		return "does not have every file"
	}
	return ""
}

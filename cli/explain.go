package cli

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/registry"
)

func explainCommand() *urfave.Command {
	return &urfave.Command{
		Name: "explain", Usage: "explain a failover or a hand-over: its cause, the election and the time of each step", ArgsUsage: "[EPOCH]",
		UsageText: "understudy cluster explain [--json] [EPOCH]\n\n" +
			"Without EPOCH the command explains the last change of the active node.\n\nexample: understudy cluster explain",
		Flags:  []urfave.Flag{jsonFlag()},
		Action: explainChange,
	}
}

func explainChange(c *urfave.Context) error {
	args, err := parseArgs(c)
	if err != nil {
		return err
	}
	if len(args) > 1 {
		return usageWithHelp(c, "give at most one EPOCH")
	}
	var epoch cluster.Epoch
	if len(args) == 1 {
		n, err := strconv.ParseUint(args[0], 10, 64)
		if err != nil || n == 0 {
			return usagef("%q is not an epoch; see 'understudy cluster events'", args[0])
		}
		epoch = cluster.Epoch(n)
	}
	m, err := openMember(c)
	if err != nil {
		return err
	}
	defer m.close()
	events, err := retryingReader{m.reg}.Events(c.Context, time.Time{})
	if err != nil {
		return err
	}
	changes, unread := history.Changes(events)
	archived, err := registry.RetryRead(c.Context, m.reg.Monitor.Changes)
	if err != nil {
		return err
	}
	change, err := pickChange(history.Merge(archived, changes), epoch)
	if err != nil {
		return err
	}
	if unread != nil {
		warnf(c, "some events are left out: %v", unread)
	}
	return show(c, change, func(w io.Writer) { fmt.Fprint(w, change.Report(time.Local)) })
}

// pickChange returns the change to an epoch, or the last change if epoch is zero.
func pickChange(changes []history.Change, epoch cluster.Epoch) (history.Change, error) {
	if len(changes) == 0 {
		return history.Change{}, fmt.Errorf("the retained events contain no change of the active node; see 'understudy cluster events'")
	}
	if epoch == 0 {
		return changes[len(changes)-1], nil
	}
	for _, c := range changes {
		tried := slices.ContainsFunc(c.Attempts, func(a history.Attempt) bool { return a.Epoch == epoch })
		if c.Epoch == epoch || tried {
			return c, nil
		}
	}
	return history.Change{}, fmt.Errorf("no change to epoch %d is in the retained events, which cover epochs %d to %d",
		epoch, changes[0].Epoch, changes[len(changes)-1].Epoch)
}

package chaos

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

const (
	// lateMinority is longer than any other fault, so only a Split has two active nodes.
	lateMinority  = "minority_after=1m"
	earlyMinority = "minority_after=3s"
	// optionDelay gives all nodes time to see a new option.
	optionDelay = time.Second
)

// split cuts up to half of the nodes off from the rest, until both partitions have acknowledged
// writes.
func split(ctx context.Context, a *testCluster, s Step, node string) error {
	if err := a.setOption(ctx, earlyMinority); err != nil {
		return err
	}
	minority := []string{node}
	if len(a.Nodes) >= 4 && s.Out {
		minority = append(minority, a.peer(node, s.Pick))
	}
	var writers sync.WaitGroup
	defer writers.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	return a.cut(ctx, s, func() error {
		a.splitAt = a.now()
		if err := a.cutOff(ctx, minority); err != nil {
			return err
		}
		for i := range a.Nodes {
			writers.Go(func() { a.work.localWriter(ctx, i) })
		}
		from, began := a.len(), a.now()
		return waitForTrigger(ctx, 3*triggerTimeout, "both partitions acknowledge writes", func() bool {
			served := map[bool]bool{}
			for _, o := range a.since(from) {
				// The old active node may briefly continue if a standby is in its partition.
				if o.acknowledged() && o.Call > began+3*time.Second {
					served[slices.Contains(minority, o.Node)] = true
				}
			}
			return len(served) == 2
		})
	})
}

func (a *testCluster) cutOff(ctx context.Context, minority []string) error {
	for _, n := range a.Nodes {
		if slices.Contains(minority, n.Name) {
			continue
		}
		for _, name := range minority {
			if err := dev.Cut(ctx, a.Dir, name, n.Name, false); err != nil {
				return err
			}
		}
	}
	return nil
}

func (a *testCluster) setOption(ctx context.Context, option string) error {
	if err := a.SetOption(ctx, a.newest().Node, option); err != nil {
		return err
	}
	return wait.Sleep(ctx, optionDelay)
}

// exportedItems returns the items whose rows are all in one divergence export.
func (a *testCluster) exportedItems() (map[int64]bool, error) {
	items := map[int64]bool{}
	for _, n := range a.Nodes {
		dir := config.Paths(n.Root).Divergence()
		exports, err := divergence.List(dir)
		if err != nil {
			return nil, err
		}
		for _, e := range exports {
			if err := addExported(items, dir, e.ID); err != nil {
				return nil, fmt.Errorf("read export %s: %w", e.ID, err)
			}
		}
	}
	return items, nil
}

func addExported(items map[int64]bool, dir, id string) error {
	changes, err := divergence.Open(dir, id)
	if err != nil {
		return err
	}
	defer changes.Close()
	rows := map[int64]int{}
	return divergence.Changes(changes, func(c divergence.Change) error {
		i := slices.IndexFunc(c.New, func(c divergence.Column) bool { return c.Name == "item" && c.Value != nil })
		if i < 0 {
			return nil
		}
		item, err := strconv.ParseInt(*c.New[i].Value, 10, 64)
		if rows[item]++; rows[item] == rowsPerItem {
			items[item] = true
		}
		return err
	})
}

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/test/rig"
)

// testCluster is the cluster under test.
type testCluster struct {
	*rig.Rig
	*history
	have capabilities
	work *workload

	splitAt time.Duration // when the last split began
	mounted sync.Mutex    // held while a power cut mounts disks again

	mu           sync.Mutex
	uploads      []upload
	electedReads []ElectedRead
	last         ElectedRead // the one with the greatest index
}

// watch polls the key "elected" through every node's Consul agent until ctx ends.
func (a *testCluster) watch(ctx context.Context) error {
	var all sync.WaitGroup
	for _, n := range a.Nodes {
		host, err := node.OpenForCommand(n.Root)
		if err != nil {
			return err
		}
		client, err := host.Registry()
		if err != nil {
			return err
		}
		all.Go(func() {
			defer client.Close()
			a.watchOne(ctx, n.Name, client)
		})
	}
	all.Wait()
	return nil
}

const (
	watchEvery  = 50 * time.Millisecond
	readTimeout = time.Second
)

func (a *testCluster) watchOne(ctx context.Context, from string, client *registry.Client) {
	for ctx.Err() == nil {
		try, cancel := context.WithTimeout(ctx, readTimeout)
		call := a.now()
		v, err := client.Store.View(try)
		end := a.now()
		cancel()
		if err == nil && v.ElectedIndex > 0 {
			a.recordRead(ElectedRead{From: from, Call: call, Return: end, Index: v.ElectedIndex, Node: v.Elected.Node, Epoch: v.Elected.Epoch})
		}
		_ = wait.Sleep(ctx, watchEvery)
	}
}

func (a *testCluster) recordRead(l ElectedRead) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.electedReads = append(a.electedReads, l)
	if l.Index > a.last.Index {
		a.last = l
	}
}

func (a *testCluster) newest() ElectedRead {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.last
}

func (a *testCluster) allElectedReads() []ElectedRead {
	a.mu.Lock()
	defer a.mu.Unlock()
	return append([]ElectedRead(nil), a.electedReads...)
}

// triggerTimeout is how long a fault waits for its trigger.
const triggerTimeout = 12 * time.Second

// errMissed means that a fault's trigger did not occur, so the fault was skipped.
var errMissed = errors.New("the trigger did not occur")

// waitForTrigger waits until occurred returns true. After limit, the error wraps errMissed.
func waitForTrigger(ctx context.Context, limit time.Duration, what string, occurred func() bool) error {
	deadline := time.Now().Add(limit)
	return wait.Until(ctx, 10*time.Millisecond, func() (bool, error) {
		done := occurred()
		if !done && time.Now().After(deadline) {
			return false, fmt.Errorf("%s: %w within %s", what, errMissed, limit)
		}
		return done, nil
	})
}

// others returns all nodes except the named one.
func (a *testCluster) others(name string) []dev.NodeInfo {
	var list []dev.NodeInfo
	for _, n := range a.Nodes {
		if n.Name != name {
			list = append(list, n)
		}
	}
	return list
}

// choose returns the target node of a step. It takes the last elected node to be the active one.
func (a *testCluster) choose(s Step) string {
	active := a.newest().Node
	if s.Role == OnActive {
		return active
	}
	standbys := a.others(active)
	return standbys[s.Pick%len(standbys)].Name
}

// peer returns another node.
func (a *testCluster) peer(name string, pick int) string {
	others := a.others(name)
	return others[pick/7%len(others)].Name
}

// isolate cuts a node off from all others. out and in select the directions.
func (a *testCluster) isolate(ctx context.Context, name string, out, in bool) error {
	for _, n := range a.others(name) {
		var err error
		switch {
		case out && in:
			err = dev.Cut(ctx, a.Dir, name, n.Name, false)
		case out:
			err = dev.Cut(ctx, a.Dir, name, n.Name, true)
		default:
			err = dev.Cut(ctx, a.Dir, n.Name, name, true)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// state returns the state that a node reports.
func (a *testCluster) state(ctx context.Context, name string) string {
	info, err := dev.Describe(ctx, a.Dir)
	if err != nil {
		return ""
	}
	for _, n := range info.Nodes {
		if n.Name == name {
			return n.State
		}
	}
	return ""
}

// postmaster returns the PID of a node's postmaster.
func (a *testCluster) postmaster(ctx context.Context, name string) (int, error) {
	info, err := dev.Describe(ctx, a.Dir)
	if err != nil {
		return 0, err
	}
	for _, n := range info.Nodes {
		if pid := n.Pids["postgres"]; n.Name == name && pid != 0 {
			return pid, nil
		}
	}
	return 0, fmt.Errorf("PostgreSQL of %s: %w", name, dev.ErrDown)
}

// cutPower kills everything on a node. As root, it also drops what the node has not synced.
func (a *testCluster) cutPower(ctx context.Context, name string) error {
	if err := dev.Kill(ctx, a.Dir, name, dev.All); err != nil || !a.have.root {
		return err
	}
	a.mounted.Lock()
	defer a.mounted.Unlock()
	n, _ := a.Node(name)
	return disksOf(n.Root).cutPower(context.WithoutCancel(ctx))
}

// wipe deletes the data directory of a node that is down, to simulate a broken disk.
func (a *testCluster) wipe(name string) error {
	n, _ := a.Node(name)
	old := filepath.Join(filepath.Dir(n.Postgres.DataDir), "lost")
	if err := os.RemoveAll(old); err != nil {
		return fmt.Errorf("wipe %s: %w", name, err)
	}
	if err := os.Rename(n.Postgres.DataDir, old); err != nil {
		return fmt.Errorf("wipe %s: %w", name, err)
	}
	return os.RemoveAll(old)
}

// heal undoes whatever faults have left behind.
func (a *testCluster) heal(ctx context.Context) error {
	failed := []error{dev.Heal(ctx, a.Dir)}
	failed = append(failed, a.OnAll(func(n dev.NodeInfo) error {
		if a.have.root {
			if err := databaseDisk(n.Root).empty(); err != nil {
				return err
			}
		}
		if err := dev.Thaw(ctx, a.Dir, n.Name); err != nil && !errors.Is(err, dev.ErrDown) {
			return err
		}
		return dev.Start(ctx, a.Dir, n.Name)
	}))
	if err := errors.Join(failed...); err != nil {
		return fmt.Errorf("heal: %w", err)
	}
	return nil
}

// epochAfter waits for an epoch later than the given one, and returns the read that showed it.
func (a *testCluster) epochAfter(ctx context.Context, epoch cluster.Epoch) (ElectedRead, error) {
	err := waitForTrigger(ctx, triggerTimeout, fmt.Sprintf("an epoch after %d", epoch), func() bool { return a.newest().Epoch > epoch })
	return a.newest(), err
}

package membership

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
)

const (
	consulUnit  = "understudy-consul.service"
	handlerUnit = "understudy-handler-runner.service"
	watcherUnit = "understudy-consul-watcher.service"
	checkUnit   = "understudy-check-runner.service"
	helperUnit  = "understudy-postgres-helper.service"
	keeperUnit  = "understudy-address-keeper.service"
)

// ConfigureConsul writes the agent's configuration.
func ConfigureConsul(h *node.Host) error {
	agent, err := h.Agent()
	if err != nil {
		return err
	}
	text, err := agent.JSON()
	if err != nil {
		return err
	}
	return statefile.WriteText(h.Layout.ConsulConfig(), text, 0o640)
}

// startConsul configures and starts the agent, and waits until it is a voter. A runner's agent
// never votes, so it only has to find the servers.
func startConsul(ctx context.Context, h *node.Host) error {
	if err := os.MkdirAll(h.Layout.ConsulData(), 0o750); err != nil {
		return fmt.Errorf("create Consul's data directory: %w", err)
	}
	if err := ConfigureConsul(h); err != nil {
		return err
	}
	units := h.Units()
	if err := units.Enable(ctx, consulUnit); err != nil {
		return err
	}
	if err := units.Start(ctx, consulUnit); err != nil {
		return err
	}
	reg, err := h.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	err = waitFor(ctx, func(ctx context.Context) (bool, string) {
		if h.Record.Command == "start" {
			if err := reg.ACL.Bootstrap(ctx); err != nil {
				return false, fmt.Sprintf("Consul is not ready yet: %v; see the log of %s", err, consulUnit)
			}
		}
		if !h.Record.Node.Kind.Votes() {
			_, err := reg.Store.View(ctx)
			return err == nil, fmt.Sprintf("Consul on this host has not found the servers yet (%v); see the log of %s", err, consulUnit)
		}
		leader, ok, err := reg.Raft.Leader(ctx)
		if err != nil || !ok {
			return false, fmt.Sprintf("Consul has no leader yet (%v); see the log of %s", err, consulUnit)
		}
		if h.Record.Command == "start" {
			return true, ""
		}
		if err := reg.Raft.WaitVoter(ctx, h.Record.Node.Name); err != nil {
			return false, fmt.Sprintf("Consul on this host is not a voter yet, its leader is %s: %v", leader, err)
		}
		return true, ""
	})
	if err != nil && h.Record.Command != "start" {
		return fmt.Errorf("%w; check ports 8300 (TCP) and 8301 (TCP and UDP) between the hosts", err)
	}
	if err != nil {
		return err
	}
	return syncNodeID(h.Layout.ConsulData())
}

// syncNodeID makes the agent's identity survive a power cut. Consul does not sync that file.
func syncNodeID(dataDir string) error {
	for _, path := range []string{filepath.Join(dataDir, "node-id"), dataDir} {
		f, err := os.Open(path)
		if err == nil {
			err = errors.Join(f.Sync(), f.Close())
		}
		if err != nil {
			return fmt.Errorf("sync Consul's node ID: %w", err)
		}
	}
	return nil
}

// startDaemons enables and starts our units except Consul.
func startDaemons(ctx context.Context, h *node.Host) error {
	if _, err := PermitFolders(ctx, h); err != nil {
		return err
	}
	if err := PermitConfig(ctx, h); err != nil {
		return err
	}
	units := h.Units()
	daemons := slices.DeleteFunc(packaging.DaemonsOf(h.Record.Node.Kind), func(u string) bool { return u == consulUnit })
	if err := units.Enable(ctx, daemons...); err != nil { // one call, because each reloads systemd
		return err
	}
	for _, u := range daemons {
		// Socket activation may have started these with an older understudy.yaml.
		if u == helperUnit || u == keeperUnit {
			if err := units.Stop(ctx, u); err != nil {
				return err
			}
		}
		if err := units.Start(ctx, u); err != nil {
			return err
		}
	}
	return nil
}

// stopLeaderUnits stops them all at once, so that none restarts and starts another one again.
// handler-runner starts them when this node is active.
func stopLeaderUnits(ctx context.Context, h *node.Host) error {
	units, leader := h.Units(), h.Config.Services.Leader
	errs := make([]error, len(leader))
	var all sync.WaitGroup
	for i, u := range leader {
		all.Go(func() {
			if err := units.Stop(ctx, u); !errors.Is(err, services.ErrUnknownUnit) {
				errs[i] = err
			}
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

// waitForState waits until the report of the local handler-runner satisfies want.
func waitForState(ctx context.Context, h *node.Host, want func(cluster.Report) bool) error {
	peers, err := h.Peers()
	if err != nil {
		return err
	}
	return waitFor(ctx, func(ctx context.Context) (bool, string) {
		r, err := peers.Report(ctx, h.Record.Node)
		if err != nil {
			return false, fmt.Sprintf("handler-runner does not answer: %v", err)
		}
		return want(r), fmt.Sprintf("this node is %s: %s", r.State, r.Reason)
	})
}

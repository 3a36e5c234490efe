package main

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

// nodeIDEvery is how often the agent's node ID is compared with the catalog.
const nodeIDEvery = 2 * time.Second

// watchNodeID makes Consul's servers accept the local agent again after it has lost its data.
func (a *adapters) watchNodeID(ctx context.Context) error {
	secret, err := a.host.Secret(registry.HolderAgent)
	if err != nil {
		return err
	}
	reg, err := a.reg.As(secret)
	if err != nil {
		return err
	}
	for wait.Sleep(ctx, nodeIDEvery) == nil {
		switch updated, err := reg.Agent.UpdateNodeID(ctx, a.self.Name); {
		case err != nil:
			a.host.Log.Debug("cannot check the node ID in Consul's catalog", "error", err)
		case updated:
			a.host.Log.Warn("Consul's agent has lost its data; registered its new node ID")
		}
	}
	return nil
}

package main

import (
	"context"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/handlerrunner"
)

// syncConfig keeps the paths under config: equal to the active node's, until ctx ends.
func (a *adapters) syncConfig(ctx context.Context, h *handlerrunner.Handler) error {
	a.config.Role = func() configsync.Role {
		view, mode := h.View(), h.Mode()
		r := configsync.Role{Active: mode == cluster.MajorityMode || mode == cluster.AtRiskMode,
			Epoch: view.Elected.Epoch, Maintenance: view.Maintenance()}
		if active, known := h.Active(); known && active.Name != a.self.Name {
			r.Sources = []cluster.Node{active}
		}
		for _, name := range view.Managers() {
			if r.Active && name != a.self.Name {
				r.Sources = append(r.Sources, view.Nodes[name])
			}
		}
		return r
	}
	a.config.Event = func(message string) {
		a.journal.Write(cluster.EventConfig, h.View().Elected.Epoch, message, nil)
	}
	return a.config.Run(ctx)
}

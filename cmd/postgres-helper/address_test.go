package main

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
)

func TestAddressGuard(t *testing.T) {
	standby := pgrepl.Observation{State: pgrepl.StateUp, Primary: cluster.No, Upstream: "192.0.2.1"}
	primary := pgrepl.Observation{State: pgrepl.StateUp, Primary: cluster.Yes, Upstream: "192.0.2.1"}
	for name, c := range map[string]struct {
		address  string // at each check; "-": missing
		server   pgrepl.Observation
		detaches int
	}{
		"a clone":              {"+---", standby, 1},
		"detached once":        {"------", standby, 1},
		"a member":             {"++++", standby, 0},
		"short losses":         {"--+--+", standby, 0},
		"a primary":            {"----", primary, 0},
		"a server that starts": {"----", pgrepl.Observation{State: pgrepl.StateStarting}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Duration(len(c.address))*addressEvery+addressEvery/2)
			defer cancel()
			var checks, detaches int
			addressGuard{
				lacksAddress: func() bool { checks++; return c.address[checks-1] == '-' },
				observe:      func(context.Context) pgrepl.Observation { return c.server },
				detach: func(context.Context) (wal.Position, error) {
					detaches++
					c.server.Upstream = ""
					return wal.Position{}, nil
				},
				log: slog.New(slog.DiscardHandler),
			}.run(ctx)
			if detaches != c.detaches {
				t.Errorf("%s: %d detaches, want %d", name, detaches, c.detaches)
			}
		})
	}
}

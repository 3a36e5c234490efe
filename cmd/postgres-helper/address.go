package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl"
)

const (
	addressEvery = time.Second
	// addressMisses is how many checks in a row must miss the address. A shorter loss changes nothing.
	addressMisses = 3
	detachTimeout = 10 * time.Second
)

// addressGuard detaches a standby whose host lacks the node's address. The host may be a clone of
// the member's machine, and would confirm commits that no election can find.
//
// On the real member, handler-runner follows again when it can read Consul. It cannot be the guard,
// because it does not start without the address.
type addressGuard struct {
	lacksAddress func() bool
	observe      func(context.Context) pgrepl.Observation
	detach       func(context.Context) (wal.Position, error)
	log          *slog.Logger
}

func (g addressGuard) run(ctx context.Context) {
	for misses := 0; wait.Sleep(ctx, addressEvery) == nil; {
		if !g.lacksAddress() {
			misses = 0
		} else if misses++; misses >= addressMisses {
			g.detachStandby(ctx)
		}
	}
}

// detachStandby leaves a server alone while it starts. That server may need WAL to finish, and
// handler-runner would not notice that it is detached.
func (g addressGuard) detachStandby(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, detachTimeout)
	defer cancel()
	if o := g.observe(ctx); o.Primary != cluster.No || o.Upstream == "" {
		return
	}
	if _, err := g.detach(ctx); err != nil {
		g.log.Error("this host lacks the node's address, and the standby may not be detached; "+
			"if the host is a clone, stop PostgreSQL", "error", err)
		return
	}
	g.log.Warn("detached the standby, because this host lacks the node's address; " +
		`see "A host is a clone" in docs/guides/troubleshooting.md`)
}

package main

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

const (
	// roleEvery is how often the node's role is checked. That takes no I/O.
	roleEvery = 200 * time.Millisecond
	// roleTTL is how long the DNS name outlives this process, before check_ttl_multiplier. It is
	// longer than a restart.
	roleTTL = 10 * time.Second
	// announceAgain is the pause after a failed announcement.
	announceAgain = time.Second
	// switchGrace is how long a standby keeps its DNS name while it switches to another active node.
	switchGrace = 2 * time.Second
)

// announcer keeps this node's role up to date in Consul's DNS.
type announcer struct {
	role     func() cluster.Role
	announce func(ctx context.Context, role cluster.Role, ttl time.Duration) error
	keep     func(context.Context) error // wraps registry.ErrNotRegistered if nothing is announced
	ttl      func() time.Duration
	log      *slog.Logger

	announced cluster.Role
	known     bool      // DNS has the announced role
	since     time.Time // when the node last had the announced role
	kept      time.Time // when the TTL was last renewed
	notBefore time.Time // of the next announcement

	keepEvery time.Duration // follows from the announced TTL, which ttl may no longer return
}

// run announces the role until ctx ends.
func (n *announcer) run(ctx context.Context) error {
	tick := time.NewTicker(roleEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
			n.step(ctx, time.Now())
		}
	}
}

func (n *announcer) step(ctx context.Context, now time.Time) {
	role := n.role()
	if role == n.announced {
		n.since = now
	}
	switching := n.announced == cluster.RoleStandby && role == cluster.RoleNone && now.Sub(n.since) < switchGrace
	switch {
	case (!n.known || role != n.announced) && !switching:
		if now.Before(n.notBefore) {
			return
		}
		ttl := n.ttl()
		err := n.announce(ctx, role, ttl)
		if err != nil {
			n.known, n.notBefore = false, now.Add(announceAgain)
			n.log.Debug("role not announced", "role", string(role), "error", err)
			return
		}
		n.log.Info("announced in DNS", "role", string(role))
		n.announced, n.known, n.since, n.kept, n.keepEvery = role, true, now, now, ttl/4
	case now.Sub(n.kept) >= n.keepEvery:
		err := n.keep(ctx)
		if errors.Is(err, registry.ErrNotRegistered) {
			n.known = false // the agent has lost it
		}
		if err != nil {
			n.log.Debug("announcement not renewed", "error", err)
			return
		}
		n.kept = now
	}
}

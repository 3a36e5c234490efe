package watcher

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
	"github.com/understudy-ha/understudy/internal/wait"
)

// probe starts a round of probes twice a second. A probe that hangs does not delay the others, and
// is not repeated until it ends.
func (w *watcher) probe(ctx context.Context) {
	for ctx.Err() == nil {
		w.round(ctx)
		_ = wait.Sleep(ctx, jitter(w.stretch(probeEvery)))
	}
}

func (w *watcher) round(ctx context.Context) {
	w.mu.Lock()
	members, mayBeCutOff := w.members, w.mayBeCutOff()
	limit := members.Options.Stretch(probeTimeout)
	w.mu.Unlock()

	w.start(ctx, "raft", limit, w.askRaft)
	for _, n := range members.Voters {
		if n.Name != w.Node {
			w.start(ctx, "peer "+n.Name, limit, func(ctx context.Context) { w.askPeer(ctx, n) })
		}
	}
	hosts := w.outsideHosts(members.Options)
	if !mayBeCutOff {
		hosts = nil // ping outside hosts only when necessary
		w.forgetOutside()
	}
	w.rounds++
	for _, host := range hosts {
		// Pings overlap, so that an unreachable host is detected quickly.
		what := fmt.Sprintf("outside %s %d", host, w.rounds%lostAfter)
		w.start(ctx, what, limit, func(ctx context.Context) { w.askOutside(ctx, host) })
	}
	if to := w.planTransfer(time.Now()); to != "" {
		w.start(ctx, "transfer", transferTimeout, func(ctx context.Context) { w.transfer(ctx, to) })
	}
}

// mayBeCutOff reports whether the outside hosts should be pinged. That is so if the node is not
// known to be in the majority, or if only Consul's leader suggests that it is. The caller holds
// w.mu.
func (w *watcher) mayBeCutOff() bool {
	j := w.verdict
	return j.Verdict != cluster.VerdictUnknown && (j.Verdict != cluster.Majority || len(j.Missing) >= max(len(j.Reached), 1))
}

// start runs call in the background, unless a call with the same name is still running.
func (w *watcher) start(ctx context.Context, what string, limit time.Duration, call func(context.Context)) {
	w.mu.Lock()
	started := w.inFlight[what]
	w.inFlight[what] = true
	w.mu.Unlock()
	if started {
		return
	}
	w.busy.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		call(ctx)
		w.mu.Lock()
		delete(w.inFlight, what)
		w.mu.Unlock()
		wait.Wake(w.wake)
	})
}

func (w *watcher) askRaft(ctx context.Context) {
	heard, known, err := w.Raft.LeaderHeard(ctx)
	seen := raftSeen{has: cluster.TriOf(known), at: time.Now(), heard: heard}
	if err != nil {
		seen.has = cluster.Unknown
		w.Logger.Debug("the local Consul agent cannot be asked for a leader", "error", err)
	} else if known && w.mayTransfer() {
		if seen.node, _, err = w.Raft.Leader(ctx); err != nil {
			w.Logger.Debug("cannot find out which node is Consul's leader", "error", err)
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if seen.has != cluster.Yes {
		seen.heard = w.raft.heard
	}
	seen.from = w.raft.from
	if seen.node != w.raft.node || seen.has != w.raft.has {
		seen.from = seen.at
	}
	w.raft = seen
}

func (w *watcher) askPeer(ctx context.Context, n cluster.Node) {
	began := time.Now()
	reached, unusable, err := w.Prober.Probe(ctx, n)
	if errors.Is(ctx.Err(), context.Canceled) {
		return
	}
	w.mu.Lock()
	before := w.contacts[n.Name]
	contact := before.Next(time.Now(), resultOf(err))
	w.contacts[n.Name], w.reaches[n.Name], w.cannotUse[n.Name] = contact, reached, unusable
	w.lapses[n.Name] = w.lapses[n.Name].next(contact.At, contact.Result, contact.At.Sub(began), w.members.Options)
	w.mu.Unlock()
	if before.Result != contact.Result {
		w.Logger.Info("voter probed", "peer", n.Name, "address", n.Address, "result", contact.Result.String(), "error", err)
	}
}

// resultOf classifies the error of a probe. Any other error, such as a reset or an expired
// certificate, proves neither that the voter works nor that it is unreachable.
func resultOf(err error) connectivity.ProbeResult {
	var timeout net.Error
	switch {
	case err == nil:
		return connectivity.ProbeAnswered
	case errors.Is(err, syscall.ECONNREFUSED):
		return connectivity.ProbeRefused
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return connectivity.ProbeOtherCA
	case errors.Is(err, cluster.ErrRemoved):
		return connectivity.ProbeRemoved
	case errors.As(err, &timeout) && timeout.Timeout(), errors.Is(err, context.DeadlineExceeded), noRoute(err):
		return connectivity.ProbeSilent
	}
	return connectivity.ProbeUnknown
}

func noRoute(err error) bool {
	for _, e := range []error{syscall.EHOSTUNREACH, syscall.ENETUNREACH, syscall.EHOSTDOWN, syscall.ENETDOWN} {
		if errors.Is(err, e) {
			return true
		}
	}
	return false
}

// outsideSeen summarizes the pings of one outside host.
type outsideSeen struct {
	reached cluster.Tri
	at      time.Time
	misses  int // in a row
	pings   int // completed so far
}

// next records one ping. The host counts as unreachable only after lostAfter misses in a row.
func (s outsideSeen) next(now time.Time, reached cluster.Tri) outsideSeen {
	seen := outsideSeen{reached: reached, at: now, pings: s.pings + 1}
	if reached == cluster.No {
		if seen.misses = s.misses + 1; seen.misses < lostAfter {
			seen.reached = cluster.Unknown
		}
	}
	return seen
}

func (w *watcher) askOutside(ctx context.Context, host netip.Addr) {
	reached := w.Pinger.Reach(ctx, host)
	if errors.Is(ctx.Err(), context.Canceled) {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.outside[host] = w.outside[host].next(time.Now(), reached)
}

func (w *watcher) forgetOutside() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.outside)
}

// outsideHosts returns the hosts to ping. The last known gateway counts even when its route has
// disappeared.
func (w *watcher) outsideHosts(o cluster.Options) []netip.Addr {
	gateway, ok := w.Gateway()
	w.mu.Lock()
	defer w.mu.Unlock()
	if ok {
		w.gateway = gateway
	}
	return pingTargets(w.gateway, o)
}

// pingTargets returns the option ping_targets, or else the gateway. The targets replace it, because
// two nodes that are cut off from each other may each still reach a gateway.
func pingTargets(gateway netip.Addr, o cluster.Options) []netip.Addr {
	var hosts []netip.Addr
	for _, target := range o.List("ping_targets") {
		if a, err := netip.ParseAddr(target); err == nil && !slices.Contains(hosts, a) {
			hosts = append(hosts, a)
		}
	}
	if len(hosts) == 0 && gateway.IsValid() {
		return []netip.Addr{gateway}
	}
	return hosts
}

// outsideStatus returns what is known about the outside hosts, and whether any of them needs more
// pings. The caller holds w.mu.
func (w *watcher) outsideStatus(now time.Time, fresh time.Duration) (out []connectivity.Outside, asking bool) {
	for _, host := range pingTargets(w.gateway, w.members.Options) {
		point := connectivity.Outside{Name: host.String()}
		if host == w.gateway {
			point.Name = "gateway " + point.Name
		}
		seen := w.outside[host]
		if now.Sub(seen.at) <= fresh {
			point.Reached = seen.reached
		}
		asking = asking || seen.pings < lostAfter
		out = append(out, point)
	}
	return out, asking
}

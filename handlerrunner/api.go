package handlerrunner

import (
	"cmp"
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// View returns the cluster's state as this node last saw it.
func (h *Handler) View() cluster.View { return h.view.get() }

// Mode reports whether this node is open to clients now. It does no I/O.
func (h *Handler) Mode() cluster.Mode { return h.lock.mode() }

// IgnoreChecks runs do while this node's health checks cannot end its lease. It is for a reload of
// Consul's agent, which removes all checks for a moment.
func (h *Handler) IgnoreChecks(ctx context.Context, do func(context.Context) error) error {
	return h.lease.ignoreChecks(ctx, do)
}

// HasLeft reports whether this node was removed, has stopped and has left Consul. It does no I/O.
func (h *Handler) HasLeft() bool { return h.hasLeft.Load() }

// AddressClaim returns until when this node may hold the cluster's address. It does no I/O. A
// process that has just started may not know yet whether it continues the claim of the last one.
func (h *Handler) AddressClaim() (claim cluster.AddressClaim, known bool) {
	known = h.hasObserved.Load()
	claim = h.lock.addressClaim()
	return claim, known || !claim.Until.IsZero()
}

// Lease returns this node's lease, if it is the active node of the majority. It does no I/O.
func (h *Handler) Lease() cluster.Lease {
	view := h.View()
	lease := cluster.Lease{Epoch: view.Elected.Epoch, Left: time.Until(h.lock.addressClaim().Until)}
	if h.Mode() != cluster.MajorityMode || lease.Left <= 0 || h.View().Elected.Epoch != lease.Epoch {
		return cluster.Lease{}
	}
	for _, name := range view.Managers() {
		lease.Longest = max(lease.Longest, lifetime(sessionTTL(view, name)))
	}
	return lease
}

// Role returns what this node is to clients now. It does no I/O.
func (h *Handler) Role() cluster.Role {
	return cluster.Report{State: h.state.get().State, Mode: h.Mode(), Streaming: h.db.cached().Streaming}.Role()
}

// Active returns the active node, as far as this node knows without asking. A node that is cut off
// knows only about itself.
func (h *Handler) Active() (cluster.Node, bool) {
	view := h.View()
	if h.Mode() != cluster.Closed {
		n, ok := view.Nodes[h.Node]
		return n, ok
	}
	if view.Leader.Node == h.Node || h.Verdict().Verdict.IsCutOff() {
		return cluster.Node{}, false
	}
	return view.Active()
}

// Report describes this node, with its timeline history from postgres-helper. A standby that
// streams also says whether it could take the lock.
func (h *Handler) Report(ctx context.Context) cluster.Report {
	r := h.Summary()
	watch := h.view.status()
	view := watch.View
	r.Files, r.Config, r.ConsulOutdated = h.Files(), h.configStatus(), watch.Restored
	r.Address = h.addressReport()
	r.Undecided, r.ProgressIn = h.elector.whyUndecided(view), h.progress.epoch(view.Options(h.Node))
	r.PromotionError = h.promoter.whyFailed()
	r.NotReady = cmp.Or(h.eligibility.notReadyReason(), h.units.problemOutsideMaintenance(h.AlwaysUnits))
	r.Warning, r.Incompatible = h.eligibility.warning(), h.eligibility.incompatibility() != ""
	services := h.Services()
	r.Checks, r.Programs, r.Maintenance = services.Checks, services.Programs, view.Maintenance()
	r.CheckTimes = services.CheckTimes
	if r.State == cluster.Standby && r.Streaming {
		r.LockProblem = h.lock.problem(ctx)
	}
	if r.Position.Timeline > 0 {
		if history, err := h.Postgres.History(ctx, r.Position.Timeline); err == nil {
			r.History = history
		}
	}
	return r
}

// Summary is the part of Report about this node's role, database and units. It is cheap, because it
// reads only the memory of this process.
func (h *Handler) Summary() cluster.Report {
	view, db, state := h.View(), h.db.cached(), h.state.get()
	_, epoch := h.lease.valid(time.Now())
	r := cluster.Report{
		Node: h.Node, Version: h.Version, Epoch: view.Elected.Epoch, Follows: h.db.followedEpoch(),
		State: state.State, Reason: state.Reason, Since: state.Since, Promise: state.Promise, Paused: state.Paused, Partition: state.Minority,
		Position: db.Position, Upstream: db.Upstream, Quorum: db.InEffect, SystemID: db.SystemID, Streaming: db.Streaming,
		ObservedAt: db.ObservedAt, Replayed: db.Replayed, ReplayHangs: h.db.replay.hangs(), WALHangs: db.WALHangs,
	}
	r.Elected, r.ElectedAt = view.Elected.Node, view.Elected.At
	if view.Info != nil {
		r.Cluster = view.Info.ID
	}
	if r.Mode = h.Mode(); r.Mode == cluster.MajorityMode {
		r.Open, r.Epoch = true, epoch
	}
	if end := h.lease.end(epoch); !end.IsZero() {
		r.LeaseAge = lifetime(h.lock.ttl()) - time.Until(end)
	}
	if db.Running == cluster.Yes && (r.Open || db.Streaming) {
		r.LagBytes = &db.Lag
	}
	for _, s := range db.Standbys {
		r.Downstream = append(r.Downstream, s.Name)
	}
	for _, u := range h.AlwaysUnits {
		r.Services = append(r.Services, cluster.Unit{Name: u, Running: h.units.wasRunning(u)})
	}
	for _, u := range h.LeaderUnits {
		r.Services = append(r.Services, cluster.Unit{Name: u, Leader: true, Running: h.units.wasRunning(u)})
	}
	return r
}

// MayHandOver returns why HandOver would refuse target, or nil.
func (h *Handler) MayHandOver(ctx context.Context, target string) error {
	return retryWithoutConsul(ctx, func() error { return h.handOver.check(ctx, request{target: target, manual: true}) })
}

// HandOver makes target the active node, or the best standby if target is empty. It returns when
// that node is elected. Only the active node can hand over. why goes into the event.
func (h *Handler) HandOver(ctx context.Context, target, why string, skipFiles bool) error {
	return h.handOver.to(ctx, request{target: target, why: why, skipFiles: skipFiles, manual: true})
}

// Force elects this node even if it lacks acknowledged commits. It is for an operator who knows
// that the nodes with those commits are lost. It fails while a node is active.
func (h *Handler) Force(ctx context.Context) error {
	if err := h.elector.checkVacant(ctx); err != nil {
		return err
	}
	return h.handOver.submit(ctx, request{target: h.Node, forced: true})
}

// PrepareShutdown prepares for a shutdown of the host; down is false if the shutdown is cancelled.
// The node is no longer eligible. If it is active, it hands over and waits until its successor is
// open. The deadline of ctx, if any, is when the shutdown continues.
func (h *Handler) PrepareShutdown(ctx context.Context, down bool) {
	h.eligibility.setShuttingDown(down)
	h.Log.Info("host", "going_down", down)
	if down && h.Mode() == cluster.MajorityMode {
		h.handOver.beforeShutdown(ctx)
	}
}

// Detach answers the election of the node by. This node promises to receive no WAL of an earlier
// epoch, stops receiving, and returns its final position. The election read the free leader key at
// leaderIndex, and cannot succeed once that key has changed.
//
// A node refuses if it has no database, holds the lease, or has confirmed another active node.
func (h *Handler) Detach(ctx context.Context, by string, epoch cluster.Epoch, leaderIndex uint64) (election.Answer, error) {
	a, err := h.voter.answer(ctx, by, epoch, leaderIndex)
	return a.WithUnreplayable(h.voter.state.get().Unreplayable), err
}

// OfferWAL lets the node to fetch this standby's WAL. This node must have promised the epoch.
func (h *Handler) OfferWAL(ctx context.Context, to string, epoch cluster.Epoch) (cluster.WALOffer, error) {
	return h.voter.offerWAL(ctx, to, epoch)
}

// ConfirmActive confirms the active node of an epoch: this node refuses elections for the lifetime
// of a lease. It fails if this node has promised a later epoch, or knows that the lock is lost. If
// this node reaches Consul, it also renews the active node's session.
func (h *Handler) ConfirmActive(ctx context.Context, active string, epoch cluster.Epoch) (renewed bool, err error) {
	return h.failsafe.confirm(ctx, active, epoch)
}

// MinorityVote answers a minority election. A node that is cut off too stops receiving WAL, so that
// its position is final. It promises nothing. Any other node only returns its verdict.
func (h *Handler) MinorityVote(ctx context.Context) (election.Answer, error) {
	return h.minority.answer(ctx)
}

// LastWrite returns when data on this node was last changed after an LSN. The result includes the
// clock of the node that wrote it: this one, or the upstream of a standby.
func (h *Handler) LastWrite(ctx context.Context, after wal.LSN) (election.LastWrite, error) {
	return h.lastWrites.local(ctx, after)
}

// Claim asks the active node to keep the database of a minority, and to hand over to its primary.
// If the active node keeps its own database, the error wraps ErrClaimRefused.
func (h *Handler) Claim(ctx context.Context, a election.Answer) error {
	return h.healer.receiveClaim(ctx, a)
}

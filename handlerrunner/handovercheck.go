package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/internal/wait"
)

// check refuses a hand-over that cannot succeed. It needs a running PostgreSQL.
func (h *handOver) check(ctx context.Context, r request) error {
	if valid, _ := h.lease.valid(time.Now()); !valid || h.lease.held() == nil || h.state.get().State != cluster.Active {
		return fmt.Errorf("%s is not the active node", h.Node)
	}
	if r.claim != nil && h.view.get().Paused() { // the pause began after the claim was sent
		return errors.New("the cluster is paused: the heal waits for 'understudy cluster resume'")
	}
	if r.claim != nil {
		return nil // the target keeps its own database, so it need not stream from here
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	// The cached view and observation may miss an option or a standby that has just come.
	view, err := h.Store.View(ctx)
	for err != nil && wait.Sleep(ctx, consulRetry) == nil {
		view, err = h.Store.View(ctx)
	}
	if err != nil {
		return fmt.Errorf("hand over: %w: %w", errNoConsul, err)
	}
	db, err := h.Postgres.Observe(ctx)
	if err != nil {
		return fmt.Errorf("observe PostgreSQL on %s: %w", h.Node, err)
	}
	if isChosen := r.manual && r.target != ""; view.Paused() && !isChosen {
		return errors.New("the cluster is paused: choose the next active node with 'understudy cluster set-active', or run 'understudy cluster resume' first")
	}
	if r.failback && view.Maintenance() != nil {
		return errors.New("the cluster is in maintenance: the failback waits until that ends")
	}
	if r.manual || r.failback { // a node that fails or shuts down cannot wait for a heal
		if err := h.checkHealed(ctx, view, db); err != nil {
			return err
		}
	}
	if r.target != "" {
		_, err := h.checkTarget(ctx, view, db, r.target)
		return err
	}
	err = h.checkAnyTarget(ctx, view, db)
	if !r.stoppedBy.IsZero() && (errors.Is(err, errCannotLock) || errors.Is(err, errLacksAddress)) {
		return nil // the host stops anyway, and a failover would elect the same standby
	}
	return err
}

// checkHealed fails while a node has served a minority, and has not begun to rejoin. The election
// could keep that node's database, and then has no winner if that node cannot be active. A silent
// node passes, so that a dead one does not prevent hand-overs.
func (h *handOver) checkHealed(ctx context.Context, view cluster.View, db cluster.Database) error {
	ctx, cancel := context.WithTimeout(ctx, answerGrace)
	defer cancel()
	others := h.otherManagers(view)
	unhealed := make([]error, len(others))
	var asking sync.WaitGroup
	for i, other := range others {
		if slices.ContainsFunc(db.Standbys, func(s cluster.Downstream) bool { return s.Name == other }) {
			continue
		}
		asking.Go(func() {
			r, err := h.Peers.Report(ctx, view.Nodes[other])
			if err != nil || r.Partition == nil || r.Partition.Active != other || r.State == cluster.Rejoining {
				return
			}
			advice := "wait for the heal, or repair " + other
			if view.Paused() {
				advice = "run 'understudy cluster resume' first"
			} else if r.NotReady != "" {
				advice += ": " + r.NotReady
			}
			unhealed[i] = fmt.Errorf("%s has served a minority, and its database may have to be kept; %s", other, advice)
		})
	}
	asking.Wait()
	return errors.Join(unhealed...)
}

// checkAnyTarget returns nil if some standby can take over. It asks all at once, because a silent
// one would use up the time of the others.
func (h *handOver) checkAnyTarget(ctx context.Context, view cluster.View, db cluster.Database) error {
	ctx, found := context.WithCancel(ctx)
	defer found()
	others := h.otherManagers(view)
	refused := make([]error, len(others))
	var asking sync.WaitGroup
	for i, other := range others {
		asking.Go(func() {
			if _, refused[i] = h.checkTarget(ctx, view, db, other); refused[i] == nil {
				found()
			}
		})
	}
	if asking.Wait(); slices.Contains(refused, nil) {
		return nil
	}
	return errors.Join(fmt.Errorf("no standby of %s can take over", h.Node), errors.Join(refused...))
}

// checkTarget returns the report of a node that can take over, or why it cannot.
func (h *handOver) checkTarget(ctx context.Context, view cluster.View, db cluster.Database, target string) (r cluster.Report, err error) {
	node, member := view.Nodes[target]
	switch {
	case !member:
		return r, fmt.Errorf("%s is not a member of the cluster", target)
	case target == h.Node:
		return r, fmt.Errorf("%s is already the active node", target)
	case node.Kind != cluster.Manager:
		return r, fmt.Errorf("%s is a %s and cannot be active", target, node.Kind)
	case view.Options(target).Bool("no_failover"):
		return r, fmt.Errorf("%s has no_failover set; clear it with 'understudy cluster nodes update %s --options no_failover=false'", target, target)
	}
	r, err = h.Peers.Report(ctx, node)
	if err != nil {
		return r, fmt.Errorf("%s is offline: %w", target, err)
	}
	if r.State != cluster.Standby || !r.Streaming {
		return r, fmt.Errorf("%s is %s and does not stream from %s; wait until it does", target, r.State, h.Node)
	}
	if r.NotReady != "" {
		return r, fmt.Errorf("%s cannot be active: %s", target, r.NotReady)
	}
	if problem := h.worseThanHere(r); problem != "" {
		return r, fmt.Errorf("%s cannot be active: %s", target, problem)
	}
	if r.ReplayHangs {
		return r, fmt.Errorf(`%s receives WAL but replays none; see "Replay hangs" in docs/guides/troubleshooting.md`, target)
	}
	replaysInTime := r.LagBytes == nil || *r.LagBytes <= election.MaxUnreplayed
	caughtUp := func(s cluster.Downstream) bool { return s.Name == target && s.Flushed+caughtUpLag >= db.Position.LSN }
	if !replaysInTime || !slices.ContainsFunc(db.Standbys, caughtUp) {
		return r, fmt.Errorf("%s is too far behind %s to take over; see LAG in 'understudy cluster nodes list'", target, h.Node)
	}
	// These two come last, because a shutdown overrules them.
	if why := r.Address.Lacks(h.addressReport()); why != "" {
		return r, fmt.Errorf("%s %w: %s", target, errLacksAddress, why)
	}
	if r.LockProblem != "" {
		return r, fmt.Errorf("%s %w: %s; see 'understudy cluster nodes list'", target, errCannotLock, r.LockProblem)
	}
	return r, nil
}

// standbysSuffice reports whether the connected standbys can elect a successor and let it open,
// even if this node's PostgreSQL crashes at its shutdown and never starts again.
func (h *handOver) standbysSuffice() bool {
	const anyWAL = 1
	view := h.view.get()
	connected := slices.DeleteFunc(h.db.cached().FlushedUpTo(anyWAL), func(name string) bool { return !slices.Contains(view.Sync.Members, name) })
	return view.Sync.Enough(connected) && (view.SyncMode() != cluster.Strict || len(connected) > view.Sync.K)
}

// worseThanHere names a part of the application that works on this node and not on the reporting
// one, or returns "". Units in maintenance count too, because clients use them.
func (h *handOver) worseThanHere(r cluster.Report) string {
	for _, u := range r.Services {
		if !u.Leader && u.Running == cluster.No && h.units.wasRunning(u.Name) == cluster.Yes {
			return fmt.Sprintf("its unit %s does not run", u.Name)
		}
	}
	return r.Checks.Without(h.Services().Checks.NotPassing()).Problem()
}

// Package address keeps the cluster's address on this host for as long as handler-runner claims it.
//
// The Keeper runs in address-keeper, the only process that may change the host's network. A claim
// names neither the address nor the command. Both come from root's understudy.yaml.
package address

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// holdEvery is how often a held address is checked and renewed.
	holdEvery = 250 * time.Millisecond
	// A failed attempt is repeated quickly at first, because clients wait while the former active
	// node lets go. The pause is 1/retrySlowdown of the time since the first failure.
	minRetry, maxRetry = 5 * time.Millisecond, time.Second
	retrySlowdown      = 50
)

// Mover brings the address to this host, and takes it away. Its methods are idempotent.
type Mover interface {
	// Hold takes or keeps the address. It may hold the address and still have a problem to report.
	// ctx ends with the claim, and current returns its latest renewal.
	Hold(ctx context.Context, current func() cluster.AddressClaim) (held bool, problem error)
	// Release gives the address up. An error may also mean that this host cannot take it.
	Release(ctx context.Context) error
}

// Keeper follows the claims of handler-runner.
type Keeper struct {
	mover Mover
	log   *slog.Logger
	wake  chan struct{}

	mu        sync.Mutex
	claim     cluster.AddressClaim
	expiry    *time.Timer        // ends the claim; nil before the first one
	interrupt context.CancelFunc // ends the Mover's current call
	report    cluster.AddressReport
}

// NewKeeper returns a Keeper for Run and Serve.
func NewKeeper(address string, m Mover, log *slog.Logger) *Keeper {
	_, byCommand := m.(*Command)
	report := cluster.AddressReport{Address: address, ByCommand: cluster.TriOf(byCommand)}
	return &Keeper{mover: m, log: log, wake: make(chan struct{}, 1), interrupt: func() {}, report: report}
}

// Run holds or releases the address until ctx ends. It does nothing before the first claim or after
// its own end, so that a restart disturbs no client. The kernel removes the address if no Keeper
// renews it.
func (k *Keeper) Run(ctx context.Context) {
	select {
	case <-k.wake:
	case <-ctx.Done():
	}
	for ctx.Err() == nil {
		k.follow(ctx)
	}
}

// follow holds the address until the claim ends, or releases it until a claim begins.
func (k *Keeper) follow(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	k.mu.Lock()
	k.interrupt = cancel
	claimed := !k.claim.Until.IsZero()
	k.mu.Unlock()
	for succeeded := time.Now(); ctx.Err() == nil; {
		held, pause, err := false, maxRetry, error(nil)
		if claimed {
			held, err = k.mover.Hold(ctx, k.currentClaim)
			pause = min(max(time.Since(succeeded)/retrySlowdown, minRetry), maxRetry)
		} else {
			err = k.mover.Release(ctx)
		}
		if ctx.Err() != nil {
			return
		}
		if held {
			succeeded, pause = time.Now(), holdEvery
		}
		k.setReport(held, err)
		_ = wait.Sleep(ctx, pause)
	}
}

// Claim replaces the claim, and returns the latest report.
func (k *Keeper) Claim(c cluster.AddressClaim) cluster.AddressReport {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.expiry == nil {
		k.expiry = time.AfterFunc(0, k.expire)
		close(k.wake)
	}
	k.setClaim(c)
	return k.report
}

func (k *Keeper) expire() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.setClaim(k.claim)
}

// setClaim interrupts the Mover when a claim begins or ends. The caller holds mu.
func (k *Keeper) setClaim(c cluster.AddressClaim) {
	if left := time.Until(c.Until); left > 0 {
		k.expiry.Reset(left)
	} else {
		c = cluster.AddressClaim{}
	}
	if c.Until.IsZero() != k.claim.Until.IsZero() {
		k.interrupt()
	}
	k.claim = c
}

func (k *Keeper) currentClaim() cluster.AddressClaim {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.claim
}

func (k *Keeper) setReport(held bool, problem error) {
	k.mu.Lock()
	before := k.report
	k.report.Held, k.report.Problem = held, ""
	if problem != nil {
		k.report.Problem = problem.Error()
	}
	after := k.report
	k.mu.Unlock()
	for _, message := range after.Changes("this host", before) {
		k.log.Info(message)
	}
}

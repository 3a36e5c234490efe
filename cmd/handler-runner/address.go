package main

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/address"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// claimEvery is how often the claim is sent, in addition to every change of the lease. While the
	// address moves it is sent more often, so that the event has the right time.
	claimEvery, claimWhileMoving = 250 * time.Millisecond, 20 * time.Millisecond
	// problemAfter is how long a problem or a lost address must last to be reported. A restart of
	// address-keeper is shorter, and so is the usual wait for the former active node.
	problemAfter = time.Second
)

const keeperSilent = "address-keeper does not answer, or has an older understudy.yaml; run 'systemctl restart understudy-address-keeper'"

// addressClaims passes this node's claims to address-keeper, and keeps its latest report.
type addressClaims struct {
	changed chan struct{}
	latest  atomic.Pointer[cluster.AddressReport]
}

// wake makes claimAddress send the claim now. It does not block.
func (c *addressClaims) wake() {
	wait.Wake(c.changed)
}

func (c *addressClaims) report() (r cluster.AddressReport) {
	if latest := c.latest.Load(); latest != nil {
		r = *latest
	}
	return r
}

// claimAddress sends the claims until ctx ends, and records what changes as events.
func (a *adapters) claimAddress(ctx context.Context, h *handlerrunner.Handler) error {
	configured := a.host.Config.Address
	if !configured.IsValid() {
		return nil
	}
	a.address.latest.Store(&cluster.AddressReport{Address: configured.String()})
	lastGood, waitingSince := time.Now(), time.Now()
	for pause := time.Duration(0); wait.SleepOrWake(ctx, pause, a.address.changed) == nil; {
		pause = claimEvery
		claim, known := h.AddressClaim()
		if !known {
			continue
		}
		if h.Lease().OverrulesManagers(time.Since(waitingSince)) {
			claim.Overrule = a.managerMACs(ctx, h.View())
		}
		r, err := address.Send(a.host.Layout.AddressKeeper(), claim)
		if r.Held || !claim.Lease {
			waitingSince = time.Now()
		}
		if err != nil || r.Address != configured.String() {
			r = cluster.AddressReport{Address: configured.String(), Problem: keeperSilent}
		}
		before, claimed := a.address.report(), !claim.Until.IsZero()
		good := r.Problem == "" && (r.Held || !before.Held || !claimed)
		if good {
			lastGood = time.Now()
		}
		recentlyGood := time.Since(lastGood) < problemAfter
		if recentlyGood && r.Held != claimed {
			pause = claimWhileMoving
		}
		if recentlyGood && !good {
			continue
		}
		a.address.latest.Store(&r)
		for _, message := range r.Changes(a.self.Name, before) {
			a.journal.Write(cluster.EventAddress, h.View().Elected.Epoch, message, r)
		}
	}
	return nil
}

// managerMACs returns the known MAC addresses of the managers. It must not delay the next claim.
func (a *adapters) managerMACs(ctx context.Context, view cluster.View) (macs []string) {
	ctx, cancel := context.WithTimeout(ctx, claimEvery)
	defer cancel()
	announced, _ := a.reg.Agent.MACs(ctx) // the next claim tries again
	for _, name := range view.Managers() {
		if mac, err := net.ParseMAC(announced[name]); err == nil {
			macs = append(macs, mac.String())
		}
	}
	return macs
}

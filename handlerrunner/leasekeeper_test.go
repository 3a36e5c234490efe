package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// scriptedLease renews as the test says.
type scriptedLease struct {
	renew    func(ctx context.Context) error
	bind     func() error
	unbound  int
	released int
	checkErr atomic.Pointer[error] // the result of this node's checks; nil: all pass
}

var _ Lease = (*scriptedLease)(nil)

func (l *scriptedLease) ID() string                                       { return "session" }
func (l *scriptedLease) Renew(ctx context.Context, _ time.Duration) error { return l.renew(ctx) }
func (l *scriptedLease) Bind(context.Context) error                       { return l.bind() }
func (l *scriptedLease) Unbind(context.Context) error                     { l.unbound++; return nil }
func (l *scriptedLease) Update(context.Context, cluster.Leader) error     { return nil }
func (l *scriptedLease) Release(context.Context) error                    { l.released++; return nil }

const ttl = time.Second

// scripted is a scriptedLease, or one that embeds it.
type scripted interface {
	Lease
	checkHealth(ctx context.Context) error
}

func (l *scriptedLease) checkHealth(context.Context) error {
	if err := l.checkErr.Load(); err != nil {
		return *err
	}
	return nil
}

// startKeeper returns a lease of epoch 7 that was requested at asked. woken is closed when the
// lease ends or a check fails.
func startKeeper(l scripted, asked time.Time) (t *leaseKeeper, woken chan struct{}) {
	return startKeeperInFailsafe(l, asked, false, false)
}

// startKeeperInFailsafe is like startKeeper. It also sets whether the standbys confirm this node
// while Consul is silent, and whether they reach Consul.
func startKeeperInFailsafe(l scripted, asked time.Time, confirmed, heard bool) (t *leaseKeeper, woken chan struct{}) {
	return startKeeperWithStandbys(l, asked, func(context.Context, cluster.Epoch) (bool, bool) { return confirmed, heard })
}

func startKeeperWithStandbys(l scripted, asked time.Time, confirm func(context.Context, cluster.Epoch) (bool, bool)) (t *leaseKeeper, woken chan struct{}) {
	woken = make(chan struct{})
	t = &leaseKeeper{ttl: func() time.Duration { return ttl }, log: slog.New(slog.DiscardHandler), wake: sync.OnceFunc(func() { close(woken) }), checkHealth: l.checkHealth,
		confirm: confirm, async: func() bool { return false }, armDeadman: func(time.Time) {}, lost: func() {},
		reacquire: func(context.Context, cluster.Epoch, bool) (Lease, error) {
			return nil, errors.New("another node was elected")
		}}
	t.begin(l, 7, asked, ttl, cluster.No)
	return t, woken
}

func expectValid(t *testing.T, x *leaseKeeper, want bool) {
	t.Helper()
	if valid, epoch := x.valid(time.Now()); valid != want || epoch != 7 {
		t.Errorf("valid %v for epoch %d, want %v for 7", valid, epoch, want)
	}
}

func TestLeaseCountsFromBeforeItWasAskedFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		asked := time.Now()
		time.Sleep(400 * time.Millisecond) // the answer was slow
		x, woken := startKeeper(&scriptedLease{renew: func(context.Context) error { return errors.New("no leader") }}, asked)
		defer x.stopRenewing()
		time.Sleep(lifetime(ttl) - 400*time.Millisecond - 1)
		expectValid(t, x, true)
		time.Sleep(1)
		expectValid(t, x, false)
		<-woken
	})
}

func TestLeaseCountsFromBeforeTheRenewalWasSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sent time.Time
		answers := 0
		x, woken := startKeeper(&scriptedLease{renew: func(ctx context.Context) error {
			if answers++; answers > 1 {
				return errors.New("no leader")
			}
			sent = time.Now()
			return wait.Sleep(ctx, 450*time.Millisecond)
		}}, time.Now())
		defer x.stopRenewing()
		<-woken
		expectValid(t, x, false)
		if late := time.Since(sent) - lifetime(ttl); late < 0 || late > ttl/renewals {
			t.Errorf("the lease ended %s after its lifetime, want within one renewal interval", late)
		}
		if valid, _ := x.valid(sent.Add(lifetime(ttl) - 1)); !valid {
			t.Error("the renewal did not count")
		}
		if valid, _ := x.valid(sent.Add(lifetime(ttl))); valid {
			t.Error("the renewal counted from its answer, want from when it was sent")
		}
	})
}

func TestLeaseEndsWhileRenewHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		x, woken := startKeeper(&scriptedLease{renew: func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }}, began)
		defer x.stopRenewing()
		<-woken
		expectValid(t, x, false)
		// The renewal that finds the lease over wakes the driver at once.
		if late := time.Since(began) - lifetime(ttl); late < 0 || late > ttl/2 {
			t.Errorf("the driver woke %s after the lease ended, want within half a TTL", late)
		}
	})
}

func TestLeaseEndsAtOnceWithItsSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		x, woken := startKeeper(&scriptedLease{renew: func(context.Context) error { return fmt.Errorf("renew: %w", cluster.ErrSessionGone) }}, began)
		<-woken
		expectValid(t, x, false)
		if since := time.Since(began); since != ttl/renewals {
			t.Errorf("noticed after %s, want with the first renewal, after %s", since, ttl/renewals)
		}
	})
}

func TestLeaseLastsWhileItIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := 0
		l := &scriptedLease{renew: func(context.Context) error {
			if n++; n%3 != 0 {
				return errors.New("no leader just now")
			}
			return nil
		}}
		x, woken := startKeeper(l, time.Now())
		for range 100 {
			time.Sleep(ttl / 4)
			expectValid(t, x, true)
		}
		x.release(t.Context())
		<-woken
		expectValid(t, x, false)
		x.release(t.Context())
		if l.released != 1 || x.held() != nil {
			t.Errorf("released %d times, want once", l.released)
		}
	})
}

func TestLeaseIsLeftToTheNextHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := &scriptedLease{renew: func(context.Context) error { return nil }}
		x, woken := startKeeper(l, time.Now())
		x.stopRenewing()
		<-woken
		if l.released != 0 {
			t.Error("the lock was released, want it left for the next handler")
		}
	})
}

// losesSession is a Consul that is silent, returns, and loses the session a few renewals later.
func losesSession(silences, renewed int) func(context.Context) error {
	n := 0
	return func(context.Context) error {
		switch n++; {
		case n <= silences:
			return errors.New("no leader")
		case n <= silences+renewed:
			return nil
		}
		return fmt.Errorf("renew: %w", cluster.ErrSessionGone)
	}
}

// If Consul was silent until now, the checks are ignored. Otherwise they count, because one may
// have failed.
func TestLeaseTakesTheLockAgain(t *testing.T) { checkReacquires(t, losesSession(20, 0), false) }
func TestLeaseTakesTheLockAgainAWhileLater(t *testing.T) {
	checkReacquires(t, losesSession(20, 4), false)
}
func TestLeaseTakesTheLockAgainIfChecksPass(t *testing.T) {
	checkReacquires(t, losesSession(0, 4), true)
}

func checkReacquires(t *testing.T, consul func(context.Context) error, wantChecked bool) {
	synctest.Test(t, func(t *testing.T) {
		var held time.Time
		first, second := &scriptedLease{renew: consul}, &scriptedLease{renew: func(context.Context) error { return nil }}
		x := &leaseKeeper{ttl: func() time.Duration { return ttl }, log: slog.New(slog.DiscardHandler), wake: func() {}, checkHealth: first.checkHealth, armDeadman: func(until time.Time) { held = until }, lost: func() {},
			confirm: func(context.Context, cluster.Epoch) (bool, bool) { return true, false },
			reacquire: func(_ context.Context, epoch cluster.Epoch, checked bool) (Lease, error) {
				if epoch != 7 || checked != wantChecked {
					t.Errorf("reacquired for epoch %d with checks %v, want epoch 7 and %v", epoch, checked, wantChecked)
				}
				return second, nil
			}}
		x.begin(first, 7, time.Now(), ttl, cluster.No)
		for range 40 {
			time.Sleep(ttl / 4)
			expectValid(t, x, true)
		}
		if left := time.Until(held); left < ttl || left > lifetime(ttl) {
			t.Errorf("the dead man's switch is armed for %s, want between the TTL and the lease's lifetime", left)
		}
		x.release(t.Context())
		expectValid(t, x, false)
		if first.released != 0 || second.released != 1 {
			t.Errorf("released the first lease %d times and the second %d times, want 0 and 1", first.released, second.released)
		}
	})
}

func TestLeaseIsNotRetakenAfterAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, woken := startKeeperInFailsafe(&scriptedLease{renew: losesSession(1, 0)}, time.Now(), true, false)
		<-woken
		expectValid(t, x, false)
	})
}

// Consul may be silent indefinitely if it is silent for all nodes. If it hears the others,
// something is wrong with this node.
func TestLeaseAloneWithoutConsulEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		x, woken := startKeeperInFailsafe(&scriptedLease{renew: losesSession(1000, 0)}, began, true, true)
		defer x.stopRenewing()
		time.Sleep(maxFailsafe)
		expectValid(t, x, true)
		<-woken
		expectValid(t, x, false)
		if late := time.Since(began) - maxFailsafe - lifetime(ttl); late < 0 || late > ttl {
			t.Errorf("the lease ended %s after the failsafe limit, want within one TTL", late)
		}
	})
}

// Only a lasting outage of Consul on the standbys restarts the count towards maxFailsafe.
func TestFailsafeLimitWithGaps(t *testing.T) {
	for name, test := range map[string]struct {
		reached func(at time.Duration) bool
		ends    time.Duration // when failsafe mode ends, at the earliest
	}{
		"every other second is slow": {func(at time.Duration) bool { return at/ttl%2 == 0 }, maxFailsafe + ttl},
		"an outage in between":       {func(at time.Duration) bool { return at < ttl || at > time.Minute }, time.Minute + maxFailsafe},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				began := time.Now()
				x, _ := startKeeperWithStandbys(&scriptedLease{renew: losesSession(1000, 0)}, began,
					func(context.Context, cluster.Epoch) (bool, bool) { return true, test.reached(time.Since(began)) })
				defer x.stopRenewing()
				time.Sleep(test.ends)
				expectValid(t, x, true)
				time.Sleep(lifetime(ttl) + 2*ttl)
				expectValid(t, x, false)
			})
		})
	}
}

func TestLeaseSurvivesConsulOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x, woken := startKeeperInFailsafe(&scriptedLease{renew: losesSession(1000, 0)}, time.Now(), true, false)
		for range 200 {
			time.Sleep(ttl / 4)
			expectValid(t, x, true)
		}
		x.stopRenewing()
		<-woken
	})
}

// A lease is bound to the checks once, after it has lasted a while. If an outage of Consul loses
// the binding, it is bound again after a while.
func TestLeaseIsBound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bound := 0
		answer := error(nil)
		l := &scriptedLease{renew: func(context.Context) error { return nil }, bind: func() error { bound++; return answer }}
		x, woken := startKeeper(l, time.Now())
		bindFor := func(d time.Duration, want int) {
			t.Helper()
			for range d / (100 * time.Millisecond) {
				x.enforceChecks(t.Context())
				time.Sleep(100 * time.Millisecond)
			}
			if bound != want {
				t.Errorf("tried %d times to bind it, want %d", bound, want)
			}
		}
		checkErr := errors.New("the agent does not answer")
		l.checkErr.Store(&checkErr)
		bindFor(bindAfter, 0)
		l.checkErr.Store(nil)
		answer = fmt.Errorf("the servers have not heard: %w", cluster.ErrCheckFailing)
		bindFor(bindAfter/2, 1)
		bindFor(bindAfter, 2)
		expectValid(t, x, true)
		answer = nil
		bindFor(10*bindAfter, 3)
		x.stopRenewing()
		<-woken

		x, woken = startKeeper(l, time.Now())
		bound, checkErr = 0, fmt.Errorf("a check: %w", cluster.ErrCheckFailing)
		l.checkErr.Store(&checkErr)
		failed := time.Now()
		<-woken
		if took := time.Since(failed); took > checkPoll {
			t.Errorf("the driver woke %s after the check failed, want within checkPoll", took)
		}
		expectValid(t, x, true)
		bindFor(ttl, 0)
		expectValid(t, x, false)
		x.release(t.Context())
		if l.released != 1 {
			t.Errorf("released %d times, want once", l.released)
		}
	})
}

// Right after an outage of Consul, the agent's report on the checks is ignored.
func TestLeaseIsNotEndedByChecksThatExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n atomic.Int32
		l := &scriptedLease{renew: func(context.Context) error {
			if n.Add(1) < 10 {
				return errors.New("no leader")
			}
			return nil
		}}
		x, woken := startKeeperInFailsafe(l, time.Now(), true, false)
		for n.Load() < 11 {
			time.Sleep(ttl / 10)
		}
		l.checkErr.Store(&cluster.ErrCheckFailing)
		for range trustChecksAfter / ttl {
			x.enforceChecks(t.Context())
			expectValid(t, x, true)
			time.Sleep(ttl - ttl/renewals)
		}
		time.Sleep(ttl)
		x.enforceChecks(t.Context())
		expectValid(t, x, false)
		<-woken
		x.release(t.Context())
	})
}

// Consul's agent has no checks for a moment while it reloads. That once caused failovers.
func TestLeaseOutlastsAReloadOfTheAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bound, missing := 0, fmt.Errorf("no such check: %w", cluster.ErrCheckFailing)
		l := &scriptedLease{renew: func(context.Context) error { return nil }, bind: func() error { bound++; return nil }}
		x, _ := startKeeper(l, time.Now())
		defer x.stopRenewing()
		time.Sleep(bindAfter + 1)
		x.enforceChecks(t.Context())
		_ = x.ignoreChecks(t.Context(), func(ctx context.Context) error {
			if l.unbound != 1 {
				t.Error("the agent reloads while the session is bound")
			}
			l.checkErr.Store(&missing)
			x.enforceChecks(ctx)
			l.checkErr.Store(nil)
			return nil
		})
		expectValid(t, x, true)
		time.Sleep(bindAfter + 1)
		if x.enforceChecks(t.Context()); bound != 2 {
			t.Errorf("the session was bound %d times, want before and after the reload", bound)
		}
	})
}

// Consul frees the lock two TTLs after a renewal. consul-watcher must have fenced the node by then.
func TestDeadmanFiresBeforeTheSessionEnds(t *testing.T) {
	const grace, toKill = 150 * time.Millisecond, 50 * time.Millisecond // of consul-watcher
	for _, factor := range []string{"0.3", "0.5", "0.75", "1", "3"} {
		var deadline time.Time
		h := newHandler(t, Options{Node: "a", SetDeadman: func(until time.Time) { deadline = until }})
		h.view.latest.Nodes = map[string]cluster.Node{"a": {Options: cluster.Options{"check_ttl_multiplier": factor}}}
		renewed, ttl := time.Now(), h.lock.ttl()
		h.lock.armDeadman(renewed.Add(lifetime(ttl)))
		if fires := deadline.Add(grace).Sub(renewed); fires <= lifetime(ttl) || fires+toKill > 2*ttl {
			t.Errorf("with a TTL of %s, the switch fires %s after a renewal", ttl, fires)
		}
		if h.lock.armDeadman(time.Time{}); !deadline.IsZero() {
			t.Errorf("with a TTL of %s, the switch stays armed", ttl)
		}
	}
}

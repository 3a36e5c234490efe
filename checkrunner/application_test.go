package checkrunner

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

// application is a fake application with one check.
type application struct {
	mu       sync.Mutex
	started  time.Time
	restarts int
	answers  time.Time // requests hang until then
	broken   bool
	attempts int
	report   cluster.ServicesReport
}

func (a *application) change(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f()
}

func (a *application) Started(context.Context, string) (started time.Time, restarts int, _ error) {
	a.change(func() { started, restarts = a.started, a.restarts })
	return started, restarts, nil
}

func (a *application) Try(ctx context.Context, _ config.Check) (ok bool, output string) {
	var hangs time.Duration
	a.change(func() { a.attempts, hangs, ok = a.attempts+1, time.Until(a.answers), !a.broken })
	return wait.Sleep(ctx, hangs) == nil && ok, "an answer"
}

func (a *application) Program(context.Context, string) (string, error) { return "1234", nil }

func (a *application) Publish(r cluster.ServicesReport) error {
	a.change(func() { a.report = r })
	return nil
}

// withApplication runs f on a standby whose application has run for an hour. Its check has the
// default settings until prepare changes them.
func withApplication(t *testing.T, prepare func(*application, *config.Check), f func(*fixture, *application)) {
	a := &application{}
	withCheckRunner(t, func(b *fixture) {
		a.started = time.Now().Add(-time.Hour)
		c := config.Check{Name: "login", Unit: "web.service", Interval: 2 * time.Second, Timeout: 5 * time.Second,
			Failures: 3, StartPeriod: time.Minute, Roles: config.RolesBoth}
		prepare(a, &c)
		b.Checks, b.Application = []config.Check{c}, a
	}, func(b *fixture) { f(b, a) })
}

func withDefaults(*application, *config.Check) {}

// expectAfter checks the application check and the services check after some time.
func expectAfter(t *testing.T, d time.Duration, b *fixture, status cluster.AppStatus, servicesOK bool) (c cluster.AppCheck) {
	t.Helper()
	advance(d)
	a := b.Application.(*application)
	a.change(func() { c = a.report.Checks[0] })
	posts := b.agent.since(cluster.CheckServices, 0)
	if last := posts[len(posts)-1]; c.Status != status || last.ok != servicesOK {
		t.Errorf("got %+v and %+v, want %s and %v", c, last, status, servicesOK)
	}
	return c
}

func TestCheckThatNeverAnswers(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		expectAfter(t, time.Second, b, cluster.AppPassing, true)
		a.change(func() { a.answers = time.Now().Add(time.Hour) })
		expectAfter(t, 15*time.Second, b, cluster.AppPassing, true)
		if c := expectAfter(t, 2*time.Second, b, cluster.AppFailing, false); c.Output != "no answer within 5s" {
			t.Errorf("the output is %q", c.Output)
		}
		a.change(func() { a.answers = time.Time{} })
		if c := expectAfter(t, 5*time.Second, b, cluster.AppPassing, true); c.Steady {
			t.Error("the check is steady at once")
		}
		if c := expectAfter(t, 12*time.Second, b, cluster.AppPassing, true); !c.Steady {
			t.Error("the check does not become steady")
		}
	})
}

func TestSlowStartIsNoFailure(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		advance(time.Second)
		a.change(func() { a.started, a.answers, a.attempts = time.Now(), time.Now().Add(27*time.Second), 0 })
		b.units.changes <- "web.service"
		expectAfter(t, 0, b, cluster.AppStarting, true)
		expectAfter(t, 26*time.Second, b, cluster.AppStarting, true)
		a.change(func() {
			if a.attempts != 1 {
				t.Errorf("%d requests wait for the application, want 1", a.attempts)
			}
		})
		expectAfter(t, time.Second, b, cluster.AppPassing, true)
	})
}

func TestStartPeriodEnds(t *testing.T) {
	withApplication(t, func(a *application, _ *config.Check) { a.started, a.broken = time.Now(), true }, func(b *fixture, _ *application) {
		expectAfter(t, 63*time.Second, b, cluster.AppStarting, true)
		expectAfter(t, 2*time.Second, b, cluster.AppFailing, false)
	})
}

// An application that crashes while it loads gets one start period, not one for each start.
func TestCrashLoopFails(t *testing.T) {
	withApplication(t, func(a *application, _ *config.Check) { a.broken, a.started = true, time.Now() }, func(b *fixture, a *application) {
		for range 4 {
			advance(20 * time.Second)
			for _, started := range []time.Time{{}, time.Now()} {
				a.change(func() { a.started = started })
				b.units.changes <- "web.service"
				advance(100 * time.Millisecond)
			}
		}
		expectAfter(t, time.Second, b, cluster.AppFailing, false)
		a.change(func() { a.broken = false })
		expectAfter(t, 2*time.Second, b, cluster.AppPassing, true)
	})
}

// If the check passed after each restart, the alarm would never last long enough for an alert.
func TestARestartDoesNotEndAFailure(t *testing.T) {
	withApplication(t, func(a *application, _ *config.Check) { a.broken, a.started = true, time.Now() }, func(b *fixture, a *application) {
		expectAfter(t, 70*time.Second, b, cluster.AppFailing, false)
		a.change(func() { a.answers = time.Now().Add(time.Hour) })
		for range 3 {
			a.change(func() { a.started = time.Now() })
			b.units.changes <- "web.service"
			for range 8 {
				expectAfter(t, time.Second, b, cluster.AppFailing, false)
			}
		}
	})
}

// restart stops the unit and starts it again. The application then loads for some time.
func (a *application) restart(b *fixture, loads time.Duration) {
	for _, started := range []time.Time{{}, time.Now()} {
		a.change(func() { a.started, a.answers = started, time.Now().Add(loads) })
		b.units.changes <- "web.service"
		advance(100 * time.Millisecond)
	}
}

func TestCrashLoopFailsAlthoughEachRunPasses(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		for range 4 {
			advance(22 * time.Second)
			a.restart(b, 20*time.Second)
		}
		for range 22 {
			expectAfter(t, time.Second, b, cluster.AppFailing, false)
		}
		a.change(func() { a.started = time.Time{} })
		expectAfter(t, 3*time.Second, b, cluster.AppFailing, false)
		a.restart(b, 20*time.Second)
		expectAfter(t, 35*time.Second, b, cluster.AppPassing, true)
		a.restart(b, 20*time.Second)
		expectAfter(t, time.Second, b, cluster.AppStarting, true)
	})
}

// With RestartSec=0 the unit runs whenever check-runner looks.
func TestCrashLoopFailsAlthoughTheUnitIsNeverSeenDown(t *testing.T) {
	withApplication(t, func(a *application, _ *config.Check) { a.restarts = 7 }, func(b *fixture, a *application) {
		for range 4 {
			expectAfter(t, 8*time.Second, b, cluster.AppPassing, true)
			a.change(func() { a.started, a.restarts = time.Now(), a.restarts+1 })
			b.units.changes <- "web.service"
		}
		expectAfter(t, time.Second, b, cluster.AppFailing, false)
		expectAfter(t, 15*time.Second, b, cluster.AppPassing, true)
	})
}

func TestRestartsInARowAreNoCrashLoop(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		restart := func(times int) {
			for range times {
				a.restart(b, 50*time.Second)
				expectAfter(t, 49*time.Second, b, cluster.AppStarting, true)
				expectAfter(t, 2*time.Second, b, cluster.AppPassing, true)
			}
		}
		advance(time.Minute)
		restart(3)
		for range 5 { // a reload changes the start time, but the unit does not stop
			a.change(func() { a.started = time.Now() })
			b.units.changes <- "web.service"
			expectAfter(t, time.Second, b, cluster.AppPassing, true)
		}
		s, _ := followingTrio()
		s.view.Info = &cluster.Info{Maintenance: &cluster.Maintenance{}}
		b.views <- s.view
		advance(time.Second)
		restart(5)
	})
}

func TestFailuresDuringAFailoverDoNotCount(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		advance(time.Minute)
		s, _ := followingTrio()
		free := s.view
		free.Leader.Held = false
		b.views <- free
		a.change(func() { a.broken = true })
		if c := expectAfter(t, 30*time.Second, b, cluster.AppPassing, true); c.Steady {
			t.Error("the check is steady while its attempts fail")
		}
		b.views <- s.view
		expectAfter(t, 3*time.Second, b, cluster.AppPassing, true)
		expectAfter(t, 2*time.Second, b, cluster.AppFailing, false)
	})
}

func TestCheckOfTheActiveRole(t *testing.T) {
	withApplication(t, func(a *application, c *config.Check) { a.broken, c.Roles = true, config.RolesActive }, func(b *fixture, _ *application) {
		expectAfter(t, time.Minute, b, cluster.AppSkipped, true)
		s, _ := followingTrio()
		s.view.Leader.Node = b.Node
		b.views <- s.view
		expectAfter(t, 59*time.Second, b, cluster.AppStarting, true)
		expectAfter(t, 6*time.Second, b, cluster.AppFailing, false)
	})
}

func TestAlarmDoesNotFailServices(t *testing.T) {
	withApplication(t, func(a *application, c *config.Check) { a.broken, c.OnFailure = true, config.OnFailureAlarm }, func(b *fixture, _ *application) {
		expectAfter(t, 10*time.Second, b, cluster.AppFailing, true)
	})
}

// After maintenance, handler-runner needs a moment to start the units. That must not fail the
// services check, or the active node would hand over.
func TestServicesInMaintenance(t *testing.T) {
	withApplication(t, withDefaults, func(b *fixture, a *application) {
		s, _ := followingTrio()
		on := s.view
		on.Info = &cluster.Info{Maintenance: &cluster.Maintenance{}}
		b.views <- on
		a.change(func() { a.broken = true })
		expectAfter(t, 10*time.Second, b, cluster.AppFailing, true)
		a.change(func() { a.started = time.Time{} })
		b.units.set("web.service", cluster.No)
		expectAfter(t, 10*time.Second, b, cluster.AppStopped, true)
		b.views <- s.view
		expectAfter(t, 2*time.Second, b, cluster.AppStopped, true)
		expectAfter(t, 4*time.Second, b, cluster.AppStopped, false)
	})
}

func TestCleanOutput(t *testing.T) {
	for raw, want := range map[string]string{
		"a\x1b[2J\r\nb\x00\u202ec\xff":                "a [2J b c",
		"cannot open postgres://app:p@ss@db/x now":    "cannot open postgres://app:***@db/x now",
		"host=db password=hunter2 user=app":           "host=db password=*** user=app",
		`{"secret_key_base": "a b", "port": 1}`:       `{"secret_key_base": ***, "port": 1}`,
		"Authorization: Bearer abc":                   "Authorization: ***",
		`password authentication failed for user "a"`: `password authentication failed for user "a"`,
		"GET http://localhost:3000/login: status 500": "GET http://localhost:3000/login: status 500",
		strings.Repeat("ä", 300):                      strings.Repeat("ä", maxOutput) + "...",
	} {
		if got := cleanOutput(raw); got != want {
			t.Errorf("%q: got %q, want %q", raw, got, want)
		}
	}
}

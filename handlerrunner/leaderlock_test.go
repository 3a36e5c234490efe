package handlerrunner

import (
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/packaging"
)

// After a crash, the next process must adopt the session before the lease ends. systemd's pause
// must leave most of that time for the start, even with the shortest lease.
func TestUnitRestartsEarlyInTheLease(t *testing.T) {
	unit, err := packaging.Unit("understudy-handler-runner.service")
	if err != nil {
		t.Fatal(err)
	}
	setting := regexp.MustCompile(`(?m)^RestartSec=(\d+m?)s?$`).FindStringSubmatch(unit)
	if setting == nil {
		t.Fatal("the unit has no RestartSec")
	}
	pause, err := time.ParseDuration(setting[1] + "s")
	if left := lifetime(minLeaseTTL) - minLeaseTTL/renewals; err != nil || pause > left/4 {
		t.Errorf("systemd waits %s (%v), and the lease may end %s after a crash", pause, err, left)
	}
}

// A paused primary without a lease keeps the address while PostgreSQL is silent, because
// address_command could not take it back. It gives the address up when its role is known to end.
func TestPausedPrimaryClaimsAddress(t *testing.T) {
	type step struct {
		commands string
		claims   bool
	}
	silent := step{"freeze-postgres a; wait 5s", true}
	for name, steps := range map[string][]step{
		"it answers again":           {silent, {"thaw-postgres a; wait 2s", true}},
		"it stops":                   {silent, {"kill-postgres a; wait 3s", false}},
		"it stops and gives no sign": {{"stop-postgres a; wait 2s", false}, {"freeze-postgres a; wait 5s", false}},
		"the pause ends":             {silent, {"heal; resume; wait 5s", false}},
	} {
		t.Run(name, func(t *testing.T) {
			oneAtATime(t)
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				go w.client()
				defer w.end()
				for _, s := range append([]step{{"trio; pause; wait 1s; mute a; wait 25s", true}}, steps...) {
					for command := range strings.SplitSeq(s.commands, ";") {
						if err := w.do(strings.Fields(command)); err != nil {
							t.Fatalf("%s: %v", command, err)
						}
					}
					synctest.Wait()
					if claim, _ := w.hosts["a"].handler.AddressClaim(); claim.Until.IsZero() == s.claims || claim.Lease {
						t.Errorf("after %q, the claim is %+v; want one: %v, and no lease", s.commands, claim, s.claims)
					}
				}
			})
		})
	}
}

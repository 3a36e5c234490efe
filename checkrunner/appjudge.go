package checkrunner

import (
	"regexp"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/config"
)

// crashLoopStops is how often a unit must stop before its check fails, if the check passes in each
// run but never becomes steady. It leaves room for an operator's restarts.
const crashLoopStops = 4

// appHistory is the result of an application check, and what its next result depends on. Each
// method returns the next value.
type appHistory struct {
	cluster.AppCheck
	unitStarted  time.Time // zero while the check is not tried
	startEnds    time.Time // until then failures do not count; zero once the check has passed
	failures     int       // in a row
	passingSince time.Time // zero after a failed attempt
	stops        int       // of runs in which the check passed, since it was last steady
}

// newAppHistory returns the history of a check that has not been tried.
func newAppHistory(c config.Check, status cluster.AppStatus, output string) appHistory {
	return appHistory{AppCheck: cluster.AppCheck{
		Name: c.Name, Unit: c.Unit, Alarm: c.OnFailure == config.OnFailureAlarm, Status: status, Output: output}}
}

// observe takes the node's role and the start time of the unit, which is zero if it does not run.
// due reports whether to try the check. A start of the unit begins the start period. So does a new
// role, for a check that did not count before.
//
// A unit that restarts before its check has passed gets no new start period, or a crash loop would
// never fail. In maintenance it does, because there the operator restarts it.
func (h appHistory) observe(now time.Time, c config.Check, active, maintenance bool, unitStarted time.Time) (next appHistory, due bool) {
	if c.Roles == config.RolesActive && !active || c.Roles == config.RolesStandby && active {
		return newAppHistory(c, cluster.AppSkipped, "counts only for the role "+c.Roles), false
	}
	switch {
	case unitStarted.IsZero():
		next = newAppHistory(c, cluster.AppStopped, c.Unit+" does not run")
	case unitStarted.Equal(h.unitStarted):
		return h, true
	default:
		next = newAppHistory(c, cluster.AppStarting, "no answer yet")
		next.unitStarted, next.startEnds = unitStarted, unitStarted.Add(c.StartPeriod)
		if h.Status == cluster.AppSkipped {
			next.startEnds = now.Add(c.StartPeriod)
		}
	}
	if !h.startEnds.IsZero() && !maintenance {
		next.startEnds, next.failures = h.startEnds, h.failures
	}
	if next.Status == cluster.AppStarting && next.failures >= c.Failures {
		next.Status = cluster.AppFailing
	}
	if !maintenance {
		next.stops = h.stops
		if unitStarted.IsZero() && h.hasPassed() { // a reload changes only the start time
			next.stops++
		}
	}
	return next.failInCrashLoop(), !unitStarted.IsZero()
}

// hasPassed reports whether the check has passed since its unit started.
func (h appHistory) hasPassed() bool { return !h.unitStarted.IsZero() && h.startEnds.IsZero() }

// failInCrashLoop makes the check fail during a whole crash loop, whatever its attempts show.
func (h appHistory) failInCrashLoop() appHistory {
	if h.stops >= crashLoopStops {
		h.Status, h.Output = cluster.AppFailing, h.Unit+" stops again and again, soon after each start"
	}
	return h
}

// timeout returns how long the next attempt may take. The first request often makes an application
// load its code, so it may take the rest of the start period.
func (h appHistory) timeout(now time.Time, c config.Check) time.Duration {
	if h.Status == cluster.AppStarting {
		return max(c.Timeout, h.startEnds.Sub(now))
	}
	return c.Timeout
}

// record takes the result of an attempt. Failures do not count while the cluster has no active
// node, because the application may then fail everywhere.
func (h appHistory) record(now time.Time, c config.Check, ok bool, output string, hasActive bool) appHistory {
	h.Output = cleanOutput(output)
	if ok {
		if h.passingSince.IsZero() {
			h.passingSince = now
		}
		h.Status, h.failures, h.startEnds = cluster.AppPassing, 0, time.Time{}
		h.Steady = now.Sub(h.passingSince) >= time.Duration(c.Failures)*c.Interval+c.Timeout
	} else {
		h.Steady, h.passingSince = false, time.Time{}
		if !hasActive || h.Status == cluster.AppStarting && now.Before(h.startEnds) {
			h.failures = 0
		} else if h.failures++; h.failures >= c.Failures {
			h.Status = cluster.AppFailing
		}
	}
	if h.Steady || !hasActive {
		h.stops = 0
	}
	return h.failInCrashLoop()
}

// maxOutput is the length of a check's output, in characters.
const maxOutput = 200

var (
	urlPassword = regexp.MustCompile(`(://[^/:@ ]*:)[^ ]*(@)`)
	namedSecret = regexp.MustCompile(`(?i)((?:password|passwd|pwd|secret|token|key|authorization)\w*["']? ?(?:=>|[=:]) ?)` +
		`(?:"[^"]*"|'[^']*'|(?:bearer |basic )?[^ ]+)`)
)

// cleanOutput prepares output for Consul, events and logs, which every member can read. It hides
// the common forms of secrets, but cannot know all of them.
func cleanOutput(output string) string {
	output = urlPassword.ReplaceAllString(cluster.OneLine(output), "$1***$2")
	output = namedSecret.ReplaceAllString(output, "$1***")
	if runes := []rune(output); len(runes) > maxOutput {
		return string(runes[:maxOutput]) + "..."
	}
	return output
}

package handlerrunner

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestPlanChecks(t *testing.T) {
	const long, yes, no = time.Hour, cluster.Yes, cluster.No
	for name, test := range map[string]struct {
		async               bool
		bound               cluster.Tri
		disturbed, failsafe time.Duration
		want                checkPlan
	}{
		"bound":              {false, yes, long, long, checkPlan{}},
		"just disturbed":     {false, no, bindAfter, long, checkPlan{read: true}},
		"undisturbed":        {false, no, long, long, checkPlan{read: true, bind: true}},
		"adopted":            {false, cluster.Unknown, long, long, checkPlan{read: true, bind: true}},
		"after an outage":    {false, no, time.Second, time.Second, checkPlan{}},
		"async":              {true, no, long, long, checkPlan{read: true}},
		"changed to async":   {true, yes, long, long, checkPlan{unbind: true, read: true}},
		"adopted in async":   {true, cluster.Unknown, 0, long, checkPlan{unbind: true, read: true}},
		"an outage in async": {true, no, time.Second, time.Second, checkPlan{}},
	} {
		got := planChecks(leaseStatus{async: test.async, bound: test.bound,
			sinceDisturbed: test.disturbed, sinceFailsafe: test.failsafe})
		if got != test.want {
			t.Errorf("%s: got %+v, want %+v", name, got, test.want)
		}
	}
}

// In async the session is never bound, and every hand-over fails a check. Neither is a problem.
func TestWarningsAboutChecksInAsync(t *testing.T) {
	for answer, want := range map[error]string{
		nil:                      "",
		cluster.ErrCheckFailing:  "",
		context.Canceled:         "",
		context.DeadlineExceeded: "checks not read",
	} {
		synctest.Test(t, func(t *testing.T) {
			var log strings.Builder
			l := &scriptedLease{renew: func(context.Context) error { return nil }}
			x, _ := startKeeper(l, time.Now())
			x.stopRenewing()
			x.log = slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
			x.async = func() bool { return true }
			l.checkErr.Store(&answer)
			x.enforceChecks(t.Context())
			if got := log.String(); !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("after the answer %v the warnings are %q, want %q", answer, got, want)
			}
		})
	}
}

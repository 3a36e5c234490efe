package handlerrunner

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/understudy-ha/understudy/cluster"
)

// A fault that causes no hand-over is logged with the reason, but not in each round.
func TestLogsWhyNoHandOver(t *testing.T) {
	oneAtATime(t)
	for want, commands := range map[string]string{
		"b has a failing check, a warning or missing files; c has no_failover set": "fail-check b always, option c no_failover=true",
		"PostgreSQL on a does not report its standbys":                             "incomplete a",
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			go w.client()
			defer w.end()
			for command := range strings.SplitSeq("trio, "+commands+", wait 1s, fail-check a always, wait 20s", ", ") {
				if err := w.do(strings.Fields(command)); err != nil {
					t.Fatal(err)
				}
			}
			logMu.Lock()
			defer logMu.Unlock()
			if n := strings.Count(w.log.String(), want); n != 1 {
				t.Errorf("after %s, the log has %q %d times, want once", commands, want, n)
			}
		})
	}
}

// Without check_fail_fast, Consul fails the check just before check-runner posts the reason.
func TestHandOverNamesTheFaultOfAnExpiredCheck(t *testing.T) {
	oneAtATime(t)
	for fault, want := range map[string]string{"break-unit a web": "its unit web", "fail-check a always": "its check login fails"} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			go w.client()
			defer w.end()
			do := func(command string) {
				if err := w.do(strings.Fields(command)); err != nil {
					t.Fatal(err)
				}
			}
			do("trio")
			w.mu.Lock()
			w.hosts["a"].lateResult = true
			w.mu.Unlock()
			do(fault)
			do("wait 20s")
			w.mu.Lock()
			defer w.mu.Unlock()
			events := kinds(w.events, cluster.EventHandOver)
			if len(events) != 1 {
				t.Fatalf("%s: %d hand-overs, want one", fault, len(events))
			}
			if !strings.Contains(events[0].Message, want) {
				t.Errorf("%s: %q lacks %q", fault, events[0].Message, want)
			}
		})
	}
}

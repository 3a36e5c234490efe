package handlerrunner

import (
	"strings"
	"testing"
	"testing/synctest"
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

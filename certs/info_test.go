package certs

import (
	"path/filepath"
	"testing"
	"time"
)

// A node renews while its clock is wrong, and again when the clock is right.
func TestRenewalAfterClockJump(t *testing.T) {
	const month = 30 * 24 * time.Hour
	now, ca := time.Now(), Dir(filepath.Join(t.TempDir(), "ssl"))
	must(t, ca.newCA("c1", now.Add(-48*month)))
	for name, c := range map[string]struct {
		signed, clock time.Duration // from now
		due           bool
	}{
		"new":                                {0, 0, false},
		"before two thirds":                  {-16 * month, 0, false},
		"after two thirds":                   {-17 * month, 0, true},
		"signed while the clock was ahead":   {17 * month, 0, true},
		"signed while the clock was behind":  {-36 * month, 0, true},
		"the clock is a little behind":       {0, -time.Minute, false},
		"the clock is behind the CA as well": {0, -49 * month, false},
	} {
		has, err := issueNodeCerts(t, ca, "alpha", "10.0.0.1", now.Add(c.signed)).Info()
		must(t, err)
		if got := has.NeedsRenewal(now.Add(c.clock)); got != c.due {
			t.Errorf("%s: due is %t, want %t", name, got, c.due)
		}
	}
}

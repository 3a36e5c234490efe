package cluster

import (
	"strings"
	"testing"
	"time"
)

func TestDecideConfig(t *testing.T) {
	type o = ConfigObservation
	for name, c := range map[string]struct {
		o    o
		want ConfigAction
	}{
		"the first revision":           {o{Active: true, Differs: true, Settled: true}, ConfigRecord},
		"an edit":                      {o{Active: true, Recorded: true, Differs: true, Settled: true}, ConfigRecord},
		"a half-written file":          {o{Active: true, Recorded: true, Differs: true}, ConfigLeave},
		"active with old files":        {o{Active: true, Recorded: true, Settled: true}, ConfigLeave},
		"active while it installs":     {o{Active: true, Recorded: true, Pending: true, Differs: true, Settled: true}, ConfigInstall},
		"an edit before a hand-over":   {o{WasActive: true, Following: true, Recorded: true, Differs: true, Settled: true}, ConfigRecord},
		"the same, still written":      {o{WasActive: true, Following: true, Recorded: true, Differs: true}, ConfigLeave},
		"an edit on a standby":         {o{Following: true, Recorded: true, Differs: true}, ConfigInstall},
		"an edit while none is active": {o{Recorded: true, Differs: true, Settled: true}, ConfigLeave},
		"a standby without a revision": {o{Following: true, Differs: true, Settled: true}, ConfigLeave},
	} {
		if got := DecideConfig(c.o); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

func TestOrderOfConfigRevisions(t *testing.T) {
	var none ConfigRevision
	at := time.Now()
	first := none.Next("a", "alpha", 1, at)
	second := first.Next("b", "alpha", 1, at)
	third := second.Next("c", "alpha", 1, at)
	laterEpoch := first.Next("d", "beta", 2, at)
	ascending := []ConfigRevision{
		none,
		none.Next("z", "gamma", 9, at.Add(time.Hour)), // a node that never had the configuration
		first, second, third, laterEpoch,
		laterEpoch.Next("e", "beta", 1, at), // Consul was restored
	}
	for i, a := range ascending {
		for j, b := range ascending {
			if a.NewerThan(b) != (i > j) {
				t.Errorf("%q newer than %q: %t", a.ID, b.ID, a.NewerThan(b))
			}
		}
	}
}

func TestConfigNotCurrent(t *testing.T) {
	old := ConfigRevision{}.Next("a", "alpha", 1, time.Now())
	active := old.Next("b", "alpha", 1, time.Now())
	for want, s := range map[string]ConfigStatus{
		"":                 {Revision: active},
		"no such group":    {Revision: active, Pending: true, Problem: "no such group"},
		"no revision":      {},
		"lacks":            {Revision: old},
		"is newer":         {Revision: active.Next("c", "beta", 1, time.Now())},
		"has changes":      {Revision: active, Changed: true},
		"web has yet to l": {Revision: active, Due: []string{"web"}},
	} {
		if got := s.NotCurrent(active); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

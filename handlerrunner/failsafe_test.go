package handlerrunner

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// A confirmation extends the active node's lease. So it must last as long as that lease, even if
// the standby has a shorter TTL.
func TestConfirmationLastsAsLongAsTheLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHandler(t, Options{Node: "b"})
		h.view.latest.Elected = cluster.Assignment{Node: "a", Epoch: 1}
		h.view.latest.Nodes = map[string]cluster.Node{"b": {Options: cluster.Options{"check_ttl_multiplier": "0.5"}}}
		if _, err := h.ConfirmActive(t.Context(), "a", 1); err != nil {
			t.Fatal(err)
		}
		time.Sleep(lifetime(leaseTTL) - 1)
		if got := h.failsafe.confirmedNode(); got != "a" {
			t.Errorf("during the lease, b confirms %q, want a", got)
		}
		time.Sleep(1)
		if got := h.failsafe.confirmedNode(); got != "" {
			t.Errorf("after the lease, b confirms %q, want no node", got)
		}
	})
}

func TestFailsafeLimit(t *testing.T) {
	// Each character is one TTL. In it a standby reaches Consul (+), or none does (-).
	alone := func(ttls int) string { return strings.Repeat("+", ttls) }
	for rounds, want := range map[string]bool{
		"":                      false,
		alone(14):               false,
		alone(15):               true,
		alone(15) + "-":         false,
		"+--" + alone(12):       true,
		"+---" + alone(14):      false,
		"+---" + alone(15):      true,
		strings.Repeat("-", 60): false,
	} {
		var limit failsafeLimit
		now := time.Unix(1, 0)
		for _, round := range rounds {
			limit = limit.next(now, round == '+', leaseTTL)
			now = now.Add(leaseTTL)
		}
		if got := limit.isReached(now, leaseTTL); got != want {
			t.Errorf("after %q: got %v, want %v", rounds, got, want)
		}
	}
}

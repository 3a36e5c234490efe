package handlerrunner

import (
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

package checkrunner

import (
	"testing"
	"time"
)

// The active node trusts its checks again 3 s after an outage of Consul, however long that was.
func TestRepostAfterLongOutage(t *testing.T) {
	now := time.Now()
	c := check{past: history{good: now}, posted: nothing, at: now.Add(-time.Hour)}
	if got := c.delay(now, decision{good: true, post: pass}, 10*time.Second); got > time.Second {
		t.Errorf("the next post comes after %s", got)
	}
}

package handlerrunner

import (
	"errors"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

// A server that is down has no session to look for.
func TestADenialThatFailsAtOnceBlamesNoSession(t *testing.T) {
	down := &fakePG{h: &host{w: &world{}}}
	h := &handOver{Options: &Options{Node: "a", Postgres: down}}
	err := h.denyClients(t.Context())
	if !errors.Is(err, errSessionsRemain) || !errors.Is(err, cluster.ErrNotRunning) {
		t.Fatalf("the error %q lacks its cause, or would leave the clients denied", err)
	}
	if text := err.Error(); strings.Contains(text, "pg_stat_activity") || strings.Contains(text, "stays active") {
		t.Errorf("the error is %q", err)
	}
}

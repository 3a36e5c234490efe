package registry_test

import (
	"context"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// One voter is down while another is replaced. After the loss of the third, it must vote for the
// newcomer. A Consul without our edit refuses, because the newcomer is not in its configuration.
func TestConsulVotesForAServerThatJoinedInItsAbsence(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	lost := registrytest.Start(t, "127.10.1.171")
	c := lost.Client()
	check(t, c.Raft.EnsureAutopilot(ctx))
	replaced := registrytest.Join(t, "127.10.1.172", lost.Config.Address)
	absent := registrytest.Join(t, "127.10.1.173", lost.Config.Address)
	check(t, c.Raft.WaitVoter(ctx, replaced.Config.Name))
	check(t, c.Raft.WaitVoter(ctx, absent.Config.Name))

	absent.Kill()
	newcomer := registrytest.Join(t, "127.10.1.174", lost.Config.Address)
	check(t, c.Raft.WaitVoter(ctx, newcomer.Config.Name))
	check(t, replaced.Client().Raft.Leave(ctx, replaced.Config.Address, func() error { return nil }))
	lost.Kill()

	absent.StartAlone()
	survivor := newcomer.Client()
	check(t, wait.Retry(ctx, 100*time.Millisecond, func() error {
		_, err := survivor.Store.View(ctx)
		return err
	}))
}

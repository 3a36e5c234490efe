package registry_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

func TestSilentLeader(t *testing.T) {
	t.Parallel()
	const address = "127.10.1.211"
	s := registrytest.Start(t, address)
	c := s.Client()
	stranger, err := registry.Open(registry.Config{Address: s.Address, Token: "anonymous"})
	check(t, err)
	defer stranger.Close()
	expect := func(when string, c *registry.Client, limit time.Duration, want string) {
		t.Helper()
		if got := c.Raft.SilentLeader(t.Context(), limit); got != want {
			t.Errorf("%s: the silent leader is %q, want %q", when, got, want)
		}
	}
	expect("with an answer", c, time.Minute, "")
	expect("with a refusal", stranger, time.Minute, "")
	expect("without an answer in time", c, 0, address)
	s.Kill()
	expect("without an agent", c, 0, "")
}

func TestCampaignReplacesALeaderThatIsHeard(t *testing.T) {
	t.Parallel()
	const first, second = "127.10.1.212", "127.10.1.213"
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	c := registrytest.Start(t, first).Client()
	s := registrytest.Join(t, second, first)
	check(t, registry.Retry(ctx, func() error { return c.Raft.EnsureAutopilot(ctx) }))
	check(t, c.Raft.WaitVoter(ctx, s.Config.Name))

	stranger, err := registry.Open(registry.Config{Address: s.Address, Token: "anonymous"})
	check(t, err)
	defer stranger.Close()
	if err := registry.Retry(ctx, func() error { return stranger.Raft.Campaign(ctx) }); !errors.Is(err, registry.ErrRefused) {
		t.Errorf("without a token: got %v, want it refused", err)
	}

	// A server loses the election if its log lacks an entry just then.
	own := s.Client()
	check(t, wait.Until(ctx, time.Second, func() (bool, error) {
		leader, ok, err := own.Raft.Leader(ctx)
		if err != nil || !ok || leader == s.Config.Name {
			return err == nil && ok, nil
		}
		return false, registry.Retry(ctx, func() error { return own.Raft.Campaign(ctx) })
	}))
}

func TestReloadWithALowerRaftMultiplierAsksForARestart(t *testing.T) {
	t.Parallel()
	s := registrytest.StartWith(t, registry.AgentConfig{
		Name: "slow", Address: "127.10.1.214", Bootstrap: true, DataDir: t.TempDir(), RaftMultiplier: 3})
	s.Config.RaftMultiplier = 1
	s.WriteConfig()
	if err := s.Client().Agent.Reload(t.Context()); err == nil || !strings.Contains(err.Error(), "restart understudy-consul") {
		t.Errorf("got %v, want the advice to restart Consul", err)
	}
}

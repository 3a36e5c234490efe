package registry_test

import (
	"testing"
	"time"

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

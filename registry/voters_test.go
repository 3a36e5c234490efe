package registry_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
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

// Both other voters are reverted to before a server joined, and elect one of themselves. That
// server has the later term, so it causes an election. If it won, Consul would mix both histories.
func TestRevertedMajorityDoesNotElectALaterServer(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	first := registrytest.Start(t, "127.10.1.175")
	raft := first.Client().Raft
	check(t, raft.EnsureAutopilot(ctx))
	second := registrytest.Join(t, "127.10.1.176", first.Config.Address)
	check(t, raft.WaitVoter(ctx, second.Config.Name))
	reverted, snapshots := []*registrytest.Server{first, second}, []string{t.TempDir(), t.TempDir()}
	writeKey(ctx, t, "test/common", reverted...)
	for i, s := range reverted {
		s.Signal(syscall.SIGSTOP)
		check(t, os.CopyFS(snapshots[i], os.DirFS(s.Config.DataDir)))
		s.Signal(syscall.SIGCONT)
	}

	later := registrytest.Join(t, "127.10.1.177", first.Config.Address)
	check(t, raft.WaitVoter(ctx, later.Config.Name))
	for _, s := range slices.Repeat([]*registrytest.Server{second, later}, 3) { // each raises the term
		check(t, wait.Retry(ctx, 100*time.Millisecond, func() error { return raft.Transfer(ctx, s.Config.Name) }))
		writeKey(ctx, t, "test/later", first, second, later)
	}
	for _, s := range append(reverted, later) {
		s.Kill()
	}
	for i, s := range reverted {
		check(t, os.RemoveAll(s.Config.DataDir))
		check(t, os.CopyFS(s.Config.DataDir, os.DirFS(snapshots[i])))
		s.StartAlone()
	}
	writeKey(ctx, t, "test/after-revert", reverted...)

	later.StartAlone()
	check(t, raft.WaitVoter(ctx, later.Config.Name))
	writeKey(ctx, t, "test/reunited", reverted...)
	if keys := localKeys(t, first); slices.Contains(keys, "test/later") {
		t.Errorf("a reverted server has keys of both histories: %v", keys)
	}
}

// Whoever has the gossip key can add false voters, and relay their connections to a real server. A
// Consul without our edit counts that server for each of them, so one server can elect itself.
func TestConsulCountsNoRelayedVote(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	relayed := registrytest.Start(t, "127.10.1.178")
	check(t, relayed.Client().Raft.EnsureAutopilot(ctx))
	alone := registrytest.Join(t, "127.10.1.179", relayed.Config.Address)
	check(t, relayed.Client().Raft.WaitVoter(ctx, alone.Config.Name))
	writeKey(ctx, t, "test/common", relayed, alone)
	raw := rawClient(t, alone)
	raft := func(key string) any {
		self, err := raw.Agent().Self()
		check(t, err)
		return self["Stats"]["raft"].(map[string]any)[key]
	}
	relayed.Kill()
	waitFor(t, "the other server is a candidate", func() bool { return raft("state") == "Candidate" })
	before := raft("term")

	ended := relayRaft(t, relayed.Config.Address, alone.Config.Address)
	waitFor(t, "the server has asked for votes twice", func() bool { return ended.Load() >= 2 || raft("term") != before })
	if after := raft("term"); after != before {
		t.Errorf("the server counted itself twice: its term rose from %v to %v", before, after)
	}
}

// Whoever has the gossip key can also move a voter to a false address, and another voter to the
// address that has become free. The server there must not count its own vote for both.
func TestConsulDoesNotVoteForItselfTwice(t *testing.T) {
	t.Parallel()
	s := registrytest.Start(t, "127.10.1.168")
	self, err := rawClient(t, s).Agent().Self()
	check(t, err)
	s.Kill()
	voters := fmt.Sprintf(`[{"id": %q, "address": "127.10.1.169:8300"},
		{"id": "11111111-1111-1111-1111-111111111111", "address": "127.10.1.168:8300"}]`, self["Config"]["NodeID"])
	check(t, os.WriteFile(s.Config.DataDir+"/raft/peers.json", []byte(voters), 0o600))
	s.StartAlone()

	raw := rawClient(t, s)
	term := func() any {
		self, err := raw.Agent().Self()
		check(t, err)
		return self["Stats"]["raft"].(map[string]any)["term"]
	}
	before := self["Stats"]["raft"].(map[string]any)["term"]
	waitFor(t, "the server has asked for votes", func() bool { return strings.Contains(s.Log(), "has called itself") || term() != before })
	if after := term(); after != before {
		t.Errorf("the server counted itself twice: its term rose from %v to %v", before, after)
	}
}

// relayRaft passes Raft's connections to one server on to another. It counts those that the caller
// has ended.
func relayRaft(t *testing.T, from, to string) *atomic.Int32 {
	const consulRaft = 1
	listener, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", net.JoinHostPort(from, "8300"))
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	var ended atomic.Int32
	relay := func(in net.Conn) {
		defer in.Close()
		protocol := make([]byte, 1)
		if _, err := in.Read(protocol); err != nil || protocol[0] != consulRaft {
			return
		}
		out, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(to, "8300"))
		if err != nil {
			return
		}
		defer out.Close()
		_, _ = out.Write(protocol)
		go func() { _, _ = io.Copy(in, out) }()
		_, _ = io.Copy(out, in)
		ended.Add(1)
	}
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			go relay(in)
		}
	}()
	return &ended
}

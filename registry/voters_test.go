package registry_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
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
	must(t, c.Raft.EnsureAutopilot(ctx))
	replaced := registrytest.Join(t, "127.10.1.172", lost.Config.Address)
	absent := registrytest.Join(t, "127.10.1.173", lost.Config.Address)
	must(t, c.Raft.WaitVoter(ctx, replaced.Config.Name))
	must(t, c.Raft.WaitVoter(ctx, absent.Config.Name))

	absent.Kill()
	newcomer := registrytest.Join(t, "127.10.1.174", lost.Config.Address)
	must(t, c.Raft.WaitVoter(ctx, newcomer.Config.Name))
	must(t, replaced.Client().Raft.Leave(ctx, replaced.Config.Address, func() error { return nil }))
	lost.Kill()

	absent.StartAlone()
	survivor := newcomer.Client()
	must(t, wait.Retry(ctx, 100*time.Millisecond, func() error {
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
	must(t, raft.EnsureAutopilot(ctx))
	second := registrytest.Join(t, "127.10.1.176", first.Config.Address)
	must(t, raft.WaitVoter(ctx, second.Config.Name))
	reverted, snapshots := []*registrytest.Server{first, second}, []string{t.TempDir(), t.TempDir()}
	writeKey(ctx, t, "test/common", reverted...)
	for i, s := range reverted {
		s.Signal(syscall.SIGSTOP)
		must(t, os.CopyFS(snapshots[i], os.DirFS(s.Config.DataDir)))
		s.Signal(syscall.SIGCONT)
	}

	later := registrytest.Join(t, "127.10.1.177", first.Config.Address)
	must(t, raft.WaitVoter(ctx, later.Config.Name))
	for _, s := range slices.Repeat([]*registrytest.Server{second, later}, 3) { // each raises the term
		must(t, wait.Retry(ctx, 100*time.Millisecond, func() error { return raft.Transfer(ctx, s.Config.Name) }))
		writeKey(ctx, t, "test/later", first, second, later)
	}
	for _, s := range append(reverted, later) {
		s.Kill()
	}
	for i, s := range reverted {
		must(t, os.RemoveAll(s.Config.DataDir))
		must(t, os.CopyFS(s.Config.DataDir, os.DirFS(snapshots[i])))
		s.StartAlone()
	}
	writeKey(ctx, t, "test/after-revert", reverted...)

	later.StartAlone()
	must(t, raft.WaitVoter(ctx, later.Config.Name))
	writeKey(ctx, t, "test/reunited", reverted...)
	if keys := localKeys(t, first); slices.Contains(keys, "test/later") {
		t.Errorf("a reverted server has keys of both histories: %v", keys)
	}
}

// Whoever has the gossip key can add false voters, and relay their connections to a real server. A
// Consul without our edit counts that server for each of them, so a minority can elect a leader.
func TestConsulCountsNoRelayedVote(t *testing.T) {
	t.Parallel()
	const candidate, voter, relayed, absent = "127.10.1.178", "127.10.1.179", "127.10.1.166", "127.10.1.167"
	empty := registrytest.Start(t, voter) // without data, a server votes for any other
	empty.Kill()
	must(t, os.RemoveAll(empty.Config.DataDir))
	empty.Config.Bootstrap, empty.Config.Join = false, []string{absent}
	empty.WriteConfig()
	empty.StartAlone()
	relayRaft(t, relayed, voter)

	wantNoElection(t, registrytest.Start(t, candidate), "the answer comes from the server at "+voter, candidate, voter, relayed, absent)
}

// Whoever has the gossip key can also move a voter to a false address, and another voter to the
// address that has become free. The server there must not count its own vote for both.
func TestConsulDoesNotVoteForItselfTwice(t *testing.T) {
	t.Parallel()
	s := registrytest.Start(t, "127.10.1.168")
	wantNoElection(t, s, "has called itself", "127.10.1.169", s.Config.Address)
}

// wantNoElection restarts a server with voters at the addresses, of which the first has its ID. The
// server must log the refusal, and must not get enough pre-votes to raise its term.
func wantNoElection(t *testing.T, s *registrytest.Server, refusal string, addresses ...string) {
	t.Helper()
	raw := rawClient(t, s)
	self := func() (id, term any) {
		self, err := raw.Agent().Self()
		must(t, err)
		return self["Config"]["NodeID"], self["Stats"]["raft"].(map[string]any)["term"]
	}
	id, before := self()
	s.Kill()
	var voters []string
	for i, address := range addresses {
		voters = append(voters, fmt.Sprintf(`{"id": %q, "address": "%s:8300"}`, id, address))
		id = fmt.Sprintf("11111111-1111-1111-1111-%012d", i)
	}
	must(t, os.WriteFile(s.Config.DataDir+"/raft/peers.json", []byte("["+strings.Join(voters, ",")+"]"), 0o600))
	s.StartAlone()

	waitFor(t, "the server has asked for votes", func() bool {
		refused := strings.Contains(s.Log(), refusal)
		if _, after := self(); after != before {
			t.Fatalf("a server was counted twice: the term rose from %v to %v", before, after)
		}
		return refused
	})
}

// relayRaft passes the connections to one server on to another.
func relayRaft(t *testing.T, from, to string) {
	listener, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", net.JoinHostPort(from, "8300"))
	must(t, err)
	t.Cleanup(func() { listener.Close() })
	relay := func(in net.Conn) {
		defer in.Close()
		out, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", net.JoinHostPort(to, "8300"))
		if err != nil {
			return
		}
		defer out.Close()
		go func() { _, _ = io.Copy(in, out) }()
		_, _ = io.Copy(out, in)
	}
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			go relay(in)
		}
	}()
}

package registry_test

import (
	"context"
	"os"
	"slices"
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

package registry_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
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
	must(t, err)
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
	must(t, registry.Retry(ctx, func() error { return c.Raft.EnsureAutopilot(ctx) }))
	must(t, c.Raft.WaitVoter(ctx, s.Config.Name))

	stranger, err := registry.Open(registry.Config{Address: s.Address, Token: "anonymous"})
	must(t, err)
	defer stranger.Close()
	if err := registry.Retry(ctx, func() error { return stranger.Raft.Campaign(ctx) }); !errors.Is(err, registry.ErrRefused) {
		t.Errorf("without a token: got %v, want it refused", err)
	}

	// A server loses the election if its log lacks an entry just then.
	own := s.Client()
	must(t, wait.Until(ctx, time.Second, func() (bool, error) {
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

// After a cut, TCP may wait as long as the cut has lasted before it sends again. A server must not
// send its requests to the leader over such a connection.
func TestAStalledConnectionToTheLeaderIsReplaced(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	const first, second = "127.10.1.246", "127.10.1.247"
	registrytest.Start(t, first)
	follower := registrytest.Join(t, second, first)
	c := follower.Client()
	read := func() error { _, err := c.Store.View(t.Context()); return err }
	must(t, registry.Retry(t.Context(), read))
	toLeader := func(_, peer netip.AddrPort) bool { return peer.Addr().String() == first }
	if dropIncoming(t, follower.PID(), toLeader) == 0 {
		t.Fatal("the follower has no connection to the leader")
	}
	// Without our edit, Consul closes the connection when it is 40 s old.
	must(t, registry.RetryFor(t.Context(), 20*time.Second, read))
}

// Gossip gives up on a busy server sooner than Raft does. Leases must not depend on it.
func TestRequestsReachALeaderThatGossipHasLost(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: packets cannot be dropped")
		return
	}
	const first, second, gossipPort = "127.10.70.1", "127.10.70.2", 8301
	leader := registrytest.Start(t, first)
	c := registrytest.Join(t, second, first).Client()
	runner := registrytest.StartWith(t, registry.AgentConfig{Name: "r", Kind: cluster.Runner, Address: "127.10.70.3",
		Join: []string{first, second}, DataDir: t.TempDir(), Tokens: leader.Config.Tokens})
	read := func() error { _, err := c.Store.View(t.Context()); return err }
	must(t, registry.Retry(t.Context(), read))

	dropIncoming(t, leader.PID(), func(own, _ netip.AddrPort) bool { return own.Port() == gossipPort })
	waitFor(t, "gossip counts the leader as failed", func() bool {
		alive, err := c.Gossip.Alive(t.Context())
		return err == nil && !slices.Contains(alive, leader.Config.Name)
	})
	for range 10 { // Consul's server learns of that a moment later
		must(t, read())
		time.Sleep(10 * time.Millisecond)
	}

	// That leader counts the others as failed too, and drops them from DNS. So it must be replaced,
	// unless the fault may be the follower's.
	blamed := func() string { return c.Raft.SilentLeader(t.Context(), time.Minute) }
	waitFor(t, "the follower blames the leader", func() bool { return blamed() == first })
	runner.Kill()
	waitFor(t, "a follower that reaches nobody blames nobody", func() bool { return blamed() == "" })
}

// dropIncoming drops all packets that reach the chosen open sockets of a process, and counts those
// sockets.
func dropIncoming(t *testing.T, pid int, chosen func(own, peer netip.AddrPort) bool) (count int) {
	t.Helper()
	process, err := unix.PidfdOpen(pid, 0)
	must(t, err)
	defer unix.Close(process)
	files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	must(t, err)
	dropAll := &unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	for _, file := range files {
		number, _ := strconv.Atoi(file.Name())
		fd, err := unix.PidfdGetfd(process, number, 0)
		if errors.Is(err, unix.EBADF) { // closed meanwhile
			continue
		}
		must(t, err)
		if chosen(addrPort(unix.Getsockname(fd)), addrPort(unix.Getpeername(fd))) {
			must(t, unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, dropAll))
			count++
		}
		must(t, unix.Close(fd))
	}
	return count
}

// addrPort returns a socket's IPv4 address, or the zero value.
func addrPort(address unix.Sockaddr, _ error) netip.AddrPort {
	if a, ok := address.(*unix.SockaddrInet4); ok {
		return netip.AddrPortFrom(netip.AddrFrom4(a.Addr), uint16(a.Port))
	}
	return netip.AddrPort{}
}

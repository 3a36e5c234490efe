package watcher

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

var noon = time.Date(2024, 3, 1, 12, 0, 0, 0, time.UTC)

func TestResultOf(t *testing.T) {
	dial := func(errno syscall.Errno) error {
		return fmt.Errorf("ping node2: %w", &net.OpError{Op: "dial", Err: os.NewSyscallError("connect", errno)})
	}
	for _, tc := range []struct {
		err  error
		want connectivity.ProbeResult
	}{
		{nil, connectivity.ProbeAnswered},
		{dial(syscall.ECONNREFUSED), connectivity.ProbeRefused},
		{dial(syscall.EHOSTUNREACH), connectivity.ProbeSilent},
		{dial(syscall.ENETUNREACH), connectivity.ProbeSilent},
		{dial(syscall.ETIMEDOUT), connectivity.ProbeSilent},
		{fmt.Errorf("ping node2: %w", context.DeadlineExceeded), connectivity.ProbeSilent},
		{&net.OpError{Op: "read", Err: os.ErrDeadlineExceeded}, connectivity.ProbeSilent},
		{dial(syscall.ECONNRESET), connectivity.ProbeUnknown},
		{dial(syscall.EMFILE), connectivity.ProbeUnknown},
		{errors.New("tls: unknown certificate authority"), connectivity.ProbeUnknown},
		{errors.New("answered 500"), connectivity.ProbeUnknown},
	} {
		if got := resultOf(tc.err); got != tc.want {
			t.Errorf("%v: got %s, want %s", tc.err, got, tc.want)
		}
	}
}

func TestOutsideNeedsSeveralMisses(t *testing.T) {
	var s outsideSeen
	for i, step := range []struct{ ping, want cluster.Tri }{
		{cluster.No, cluster.Unknown}, {cluster.No, cluster.Unknown}, {cluster.No, cluster.No}, {cluster.No, cluster.No},
		{cluster.Yes, cluster.Yes}, {cluster.No, cluster.Unknown}, {cluster.Unknown, cluster.Unknown},
		{cluster.No, cluster.Unknown}, {cluster.No, cluster.Unknown}, {cluster.No, cluster.No},
	} {
		if s = s.next(noon, step.ping); s.reached != step.want {
			t.Errorf("ping %d: got %s, want %s", i, s.reached, step.want)
		}
	}
}

// activeRaftLeader returns an active node that has long been Consul's leader, with two reachable
// peers.
func activeRaftLeader() leadership {
	return leadership{isLeader: true, active: true, since: noon.Add(-time.Hour), others: []string{"node2", "node3"}}
}

func TestTarget(t *testing.T) {
	for _, tc := range []struct {
		name   string
		change func(*leadership)
		want   string
	}{
		{"Consul's leader is on the active node", func(*leadership) {}, "node2"},
		{"not Consul's leader", func(l *leadership) { l.isLeader = false }, ""},
		{"is not active", func(l *leadership) { l.active = false }, ""},
		{"a witness comes first", func(l *leadership) { l.witnesses = []string{"w"} }, "w"},
		{"it came back from the witness", func(l *leadership) {
			l.witnesses, l.moves = []string{"w"}, moves{noon.Add(-firstBackoff), "w", 1}
		}, "node2"},
		{"a standby yields to a witness", func(l *leadership) { l.active, l.standby, l.witnesses = false, true, []string{"w"} }, "w"},
		{"a standby yields to no manager", func(l *leadership) { l.active, l.standby = false, true }, ""},
		{"nobody else answers", func(l *leadership) { l.others = nil }, ""},
		{"the active node has just changed", func(l *leadership) { l.since = noon.Add(-calmFor + 1) }, ""},
		{"it changed a while ago", func(l *leadership) { l.since = noon.Add(-calmFor) }, "node2"},
		{"moved a moment ago", func(l *leadership) { l.moves = moves{noon.Add(-firstBackoff + 1), "node2", 1} }, ""},
		{"it came back", func(l *leadership) { l.moves = moves{noon.Add(-firstBackoff), "node2", 1} }, "node3"},
		{"it came back from both", func(l *leadership) { l.moves = moves{noon.Add(-2 * firstBackoff), "node3", 2} }, "node2"},
		{"too soon after the second", func(l *leadership) { l.moves = moves{noon.Add(-firstBackoff), "node3", 2} }, ""},
		{"the one tried last has gone", func(l *leadership) {
			l.others, l.moves = []string{"node3"}, moves{noon.Add(-time.Hour), "node2", 1}
		}, "node3"},
		{"there is only the one tried last", func(l *leadership) {
			l.others, l.moves = []string{"node2"}, moves{noon.Add(-time.Hour), "node2", 1}
		}, "node2"},
	} {
		l := activeRaftLeader()
		tc.change(&l)
		if got := l.target(noon, calmFor); got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestBackoff(t *testing.T) {
	for count, want := range map[int]time.Duration{
		1: firstBackoff, 2: 2 * firstBackoff, 3: 4 * firstBackoff, 6: maxBackoff, 1 << 40: maxBackoff,
	} {
		if got := backoff(count); got != want {
			t.Errorf("after %d: got %s, want %s", count, got, want)
		}
	}
	m := moves{}.next(noon, "node2").next(noon.Add(time.Minute), "node3")
	if want := (moves{noon.Add(time.Minute), "node3", 2}); m != want {
		t.Errorf("got %v, want %v", m, want)
	}
	if m = m.next(noon.Add(time.Hour), "node2"); m.count != 1 {
		t.Errorf("after an hour: count %d, want 1", m.count)
	}
}

func TestPingTargets(t *testing.T) {
	gateway := netip.MustParseAddr("10.0.0.1")
	other := netip.MustParseAddr("10.9.9.9")
	for option, want := range map[string][]netip.Addr{
		"":                   {gateway},
		"10.9.9.9":           {other},
		"10.0.0.1, 10.9.9.9": {gateway, other},
	} {
		if got := pingTargets(gateway, cluster.Options{"ping_targets": option}); !slices.Equal(got, want) {
			t.Errorf("with %q: got %v, want %v", option, got, want)
		}
	}
	if got := pingTargets(netip.Addr{}, nil); got != nil {
		t.Errorf("without anything: %v", got)
	}
}

// fixedPinger has one result for each host.
type fixedPinger map[netip.Addr]cluster.Tri

func (p fixedPinger) Reach(_ context.Context, host netip.Addr) cluster.Tri { return p[host] }

func TestReachAny(t *testing.T) {
	hosts := []netip.Addr{netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.9.9.9")}
	for _, want := range []cluster.Tri{cluster.Yes, cluster.No, cluster.Unknown} {
		if got := reachAny(t.Context(), fixedPinger{hosts[0]: cluster.No, hosts[1]: want}, hosts); got != want {
			t.Errorf("one host is silent, and the other is %v: got %v", want, got)
		}
	}
	if got := reachAny(t.Context(), fixedPinger{}, nil); got != cluster.Unknown {
		t.Errorf("without hosts: got %v", got)
	}
}

func TestGateways(t *testing.T) {
	const header = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
	for text, want := range map[string]string{
		header: "",
		header + "eth0 00000000 010200C0 0003 0 0 0 00000000 0 0 0\neth0 000200C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n":       "192.0.2.1",
		header + "eth1 00000000 FE0200C0 0003 0 0 200 00000000 0 0 0\neth0 00000000 010200C0 0003 0 0 100 00000000 0 0 0\n":   "192.0.2.1",
		header + "ppp0 00000000 00000000 0001 0 0 0 00000000 0 0 0\n":                                                         "",
		header + "eth0 00000000 010200C0 0002 0 0 0 00000000 0 0 0\n":                                                         "",
		header + "tun0 00000000 010200C0 0003 0 0 0 00000080 0 0 0\n":                                                         "",
		header + "eth0 00000000 nonsense 0003 0 0 0 00000000 0 0 0\n" + "eth0 00000000 010200C0 0003 0 0 7 00000000 0 0 0 \n": "192.0.2.1",
	} {
		got, ok := gateway4(text)
		if ok != (want != "") || ok && got.String() != want {
			t.Errorf("gateway of %q: %v %v, want %q", text, got, ok, want)
		}
	}
	zero := "00000000000000000000000000000000"
	for text, want := range map[string]string{
		"": "",
		zero + " 00 " + zero + " 00 20010db8000000000000000000000001 00000400 00000002 00000000 00000003 eth0\n": "2001:db8::1",
		zero + " 00 " + zero + " 00 fe800000000000000000000000000001 00000400 00000002 00000000 00000003 eth0\n": "fe80::1%eth0",
		zero + " 00 " + zero + " 00 " + zero + " ffffffff 00000001 00000000 00200200 lo\n":                       "",
		zero + " 40 " + zero + " 00 20010db8000000000000000000000001 00000400 00000002 00000000 00000003 eth0\n": "",
	} {
		got, ok := gateway6(text)
		if ok != (want != "") || ok && got.String() != want {
			t.Errorf("gateway of %q: %v %v, want %q", text, got, ok, want)
		}
	}
}

// TestReachLoopback pings the loopback interface by whichever method this process may use.
func TestReachLoopback(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	host := netip.MustParseAddr("127.10.5.1")
	if got := (echo{}).Reach(ctx, host); got != cluster.Yes {
		t.Errorf("reach %s: %s, want yes", host, got)
	}
	if got := dialDiscard(ctx, host); got != cluster.Yes {
		t.Errorf("probe of %s: %s, want yes, because the connection is refused", host, got)
	}
	past, cancel := context.WithDeadline(t.Context(), time.Now().Add(-time.Second))
	defer cancel()
	if got := dialDiscard(past, host); got != cluster.Unknown {
		t.Errorf("probe with an expired context: %s, want unknown", got)
	}
	if got := reachability(os.NewSyscallError("sendto", syscall.ENETUNREACH)); got != cluster.No {
		t.Errorf("no route: %s, want no", got)
	}
}

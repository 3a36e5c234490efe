package address

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// The address follows the claims. Clients follow the address, and those that wait are reset.
func TestAddressMoves(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		first := a.claim(longLease, true)
		eventually(t, "a holds the address", first.holds)
		waiting, name, err := dial(a.address.Addr(), waitTimeout)
		must(t, err)
		defer waiting.Close()
		if name != "a" {
			t.Errorf("the client reached %q, want a", name)
		}
		if route := a.ip("route get " + b.own.String()); !strings.Contains(route, "src "+a.own.String()+" ") {
			t.Errorf("a does not use its own address as the source: %s", route)
		}

		second := b.claim(longLease, true)
		eventually(t, "b sees that a has the address", second.seesConflict)
		if b.hasAddress() {
			t.Error("b took the address from a")
		}
		first.freeze()
		a.release()
		if _, err := waiting.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("a waiting client got %v, want a reset", err)
		}
		eventually(t, "the client reaches b", func() bool { return greeting(b.address.Addr()) == "b" })
		if a.hasAddress() {
			t.Error("a still has the address")
		}
	})
}

// Whichever process stops, the address leaves its host before another host takes it.
func TestAddressEndsWithTheLease(t *testing.T) {
	for name, fault := range map[string]func(*host, *handler){
		"handler frozen": func(_ *host, c *handler) { c.freeze() },
		"keeper frozen":  func(h *host, _ *handler) { must(h.t, h.keeper.Process.Signal(syscall.SIGSTOP)) },
		"keeper killed":  func(h *host, _ *handler) { kill(h.keeper) },
	} {
		t.Run(name, func(t *testing.T) {
			onBothFamilies(t, func(t *testing.T, a, b *host) {
				first := a.claim(900*time.Millisecond, true)
				eventually(t, "a holds the address", first.holds)
				fault(a, first)
				b.claim(longLease, true)
				eventually(t, "b has the address", b.hasAddress)
				if a.hasAddress() {
					t.Error("both hosts have the address")
				}
			})
		})
	}
}

func TestRestartKeepsConnections(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, _ *host) {
		c := a.claim(longLease, true)
		eventually(t, "a holds the address", c.holds)
		conn, _, err := dial(a.address.Addr(), waitTimeout)
		must(t, err)
		defer conn.Close()
		c.freeze()
		kill(a.keeper)
		a.startKeeper()
		eventually(t, "a holds the address again", a.claim(longLease, true).holds)
		must(t, conn.(*net.TCPConn).CloseWrite())
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
			t.Errorf("the connection ended with %v, want a clean close", err)
		}
	})
}

// b has the address in its own configuration. Neither keeper takes or removes it.
func TestAddressOfAnotherHostIsRefused(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		b.ip("address add " + b.entry(100) + " dev eth0")
		if err := Check(t.Context(), a.address, true); !errors.Is(err, ErrInUse) {
			t.Errorf("Check: %v, want %v", err, ErrInUse)
		}
		own := b.claim(longLease, true)
		eventually(t, "b reports its configuration", own.hasProblem("own network configuration"))
		own.freeze()
		b.release()
		c := a.claim(longLease, true)
		eventually(t, "a reports the other host", c.seesConflict)
		if a.hasAddress() || !b.hasAddress() {
			t.Errorf("a has the address: %t, b has it: %t; want only b", a.hasAddress(), b.hasAddress())
		}
		b.ip("address del " + b.address.String() + " dev eth0")
		eventually(t, "a holds the address", c.holds)
	})
}

// Both sides of a partition hold the address. When it heals, the side without a lease gives way.
func TestMinorityGivesWay(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		run(t, "ip link set %sb nomaster", b.bridge)
		majority, minority := a.claim(longLease, true), b.claim(longLease, false)
		eventually(t, "both hold the address", func() bool { return majority.holds() && minority.holds() })
		run(t, "ip link set %sb master %[1]s", b.bridge)
		eventually(t, "b gives way", func() bool { return !b.hasAddress() })
		eventually(t, "the client reaches a", func() bool { return greeting(a.address.Addr()) == "a" })
	})
}

// a answers for the address but does not announce it, like a switch with ARP suppression.
func TestAnswerFromACacheIsOverruled(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		a.ip("address add " + a.entry(100) + " dev eth0")
		other := b.claim(longLease, true, "02:00:00:00:00:01")
		eventually(t, "b sees that a has the address", other.seesConflict)
		if b.hasAddress() {
			t.Fatal("b took the address from a host that it does not overrule")
		}
		other.freeze()
		eventually(t, "b holds the address", b.claim(quietFor/2, true, a.mac()).holds)
	})
}

// a may have left b's cluster, and serve a new one. Neither would give way.
func TestHostThatAnnouncesIsNotOverruled(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		eventually(t, "a holds the address", a.claim(longLease, true).holds)
		c := b.claim(longLease, true, a.mac())
		eventually(t, "b's probe ends", func() bool { return c.holds() || c.seesConflict() })
		if b.hasAddress() {
			t.Error("b took the address from a")
		}
	})
}

// A node that a firewall has cut off still sees the address come free during a hand-over.
func TestMinorityDoesNotTakeTheAddressWhileItMoves(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		first := a.claim(longLease, true)
		eventually(t, "a holds the address", first.holds)
		eventually(t, "b sees that a has the address", b.claim(longLease, false).seesConflict)
		first.freeze()
		a.release()
		time.Sleep(maxRetry + 500*time.Millisecond) // b probes at least once
		eventually(t, "a holds the address again", a.claim(longLease, true).holds)
	})
}

// The cluster may use another link, so the lease outlasts the one that clients use.
func TestLinkWithoutCarrier(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, b *host) {
		first := a.claim(longLease, true)
		eventually(t, "a holds the address", first.holds)
		run(t, "ip link set %sa down", a.bridge)
		eventually(t, "a reports the link", first.hasProblem("eth0 has no carrier"))
		if first.holds() {
			t.Error("a reports that it holds the address")
		}
		first.freeze()
		a.release()
		eventually(t, "a removes the address", func() bool { return !a.hasAddress() })

		second := b.claim(longLease, true)
		eventually(t, "the client reaches b", func() bool { return greeting(b.address.Addr()) == "b" })
		second.freeze()
		b.release()
		third := a.claim(longLease, true)
		eventually(t, "a reports the link again", third.hasProblem("eth0 has no carrier"))
		run(t, "ip link set %sa up", a.bridge)
		eventually(t, "a holds the address again", third.holds)
		// The client has b in its cache, so this needs an announcement.
		eventually(t, "the client reaches a", func() bool { return greeting(a.address.Addr()) == "a" })
	})
}

// The kernel lists lo first. A standby does not probe, so a wrong choice shows only at a failover.
func TestSingleAddressOnAnotherInterfaceIsPassedOver(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, _ *host) {
		a.ip("address add " + a.address.Addr().Next().String() + " dev lo")
		a.claim(longLease, true)
		eventually(t, "the client reaches a", func() bool { return greeting(a.address.Addr()) == "a" })
	})
}

// The kernel lists the newest IPv6 address first, and keeps one that it has found on another host.
func TestDuplicateOwnAddressIsPassedOver(t *testing.T) {
	t.Parallel()
	n := newNetwork(t, "fd00:%d::%%d/64")
	a := n.addHost("a", 1)
	a.ip("address add " + fmt.Sprintf(n.format, 9) + " dev eth0") // the client's
	eventually(t, "a finds the duplicate", func() bool { return strings.Contains(a.ip("address show"), "dadfailed") })
	a.claim(longLease, true)
	eventually(t, "the client reaches a", func() bool { return greeting(a.address.Addr()) == "a" })
}

func TestAddressInAnotherNetworkIsRefused(t *testing.T) {
	err := Check(t.Context(), netip.MustParsePrefix("192.0.2.100/24"), false)
	if err == nil || !strings.Contains(err.Error(), "no interface in the network 192.0.2.0/24") {
		t.Errorf("got %v, want an error that names the network", err)
	}
	if mac := MAC(netip.MustParsePrefix("192.0.2.100/24")); mac != "" {
		t.Errorf("this host would answer with %s", mac)
	}
}

// A daemon that was taken over can send anything to the socket.
func TestCallersChooseOnlyTheTime(t *testing.T) {
	onBothFamilies(t, func(t *testing.T, a, _ *host) {
		a.release()
		for _, attack := range []string{
			fmt.Sprintf(`{"until": 9000000000000000000, "address": %q}`, fmt.Sprintf(a.format, 66)),
			fmt.Sprintf(`{"until": 0, "address": %q}`, a.own),
			`{"until": 9000000000000000000, "command": "/bin/true"}`,
			strings.Repeat(" ", 1000) + "{}",
			"", // and then silence
		} {
			conn, err := net.Dial("unix", a.socket)
			must(t, err)
			_, _ = io.WriteString(conn, attack) // the keeper may have hung up
			if answer, _ := io.ReadAll(conn); len(answer) > 0 {
				t.Errorf("%s was answered: %s", attack, answer)
			}
			conn.Close()
		}
		eventually(t, "a holds the address", a.claim(100*365*24*time.Hour, true).holds)
		list := a.ip("-oneline address show dev eth0 scope global")
		if strings.Count(list, "\n") != 2 || strings.Count(list, "valid_lft forever") != 1 {
			t.Errorf("want the host's own address, and the cluster's for a limited time:\n%s", list)
		}
	})
}

func TestCommand(t *testing.T) {
	dir := t.TempDir()
	script := filepath.Join(dir, "move")
	must(t, os.WriteFile(script, []byte(`#!/bin/sh
cd "${0%/*}"
echo "$*" >>calls
[ "$1" = release ] && exit
[ -e hang ] && sleep 600
[ -e works ] || { echo first; echo quota exceeded >&2; exit 3; }
`), 0o755))
	k := NewKeeper("10.0.0.100/24", &Command{Path: script, Address: netip.MustParseAddr("10.0.0.100")}, slog.New(slog.DiscardHandler))
	go k.Run(t.Context())
	calls := func() string { text, _ := os.ReadFile(filepath.Join(dir, "calls")); return string(text) }
	lastCallIs := func(verb string) func() bool {
		return func() bool { return strings.HasSuffix(calls(), verb+" 10.0.0.100\n") }
	}
	claim := func(lease bool) cluster.AddressReport {
		return k.Claim(cluster.AddressClaim{Until: time.Now().Add(longLease), Lease: lease})
	}

	eventually(t, "a minority is refused", func() bool { return claim(false).Problem == errNoLease.Error() })
	if calls() != "" {
		t.Errorf("calls without a lease: %q", calls())
	}
	eventually(t, "the failure is reported", func() bool { return strings.HasSuffix(claim(true).Problem, "exit status 3: quota exceeded") })
	must(t, os.WriteFile(filepath.Join(dir, "works"), nil, 0o644))
	eventually(t, "a retry succeeds", func() bool { return claim(true).Held })
	k.Claim(cluster.AddressClaim{Until: time.Now().Add(50 * time.Millisecond), Lease: true})
	eventually(t, "the end of the lease releases the address", lastCallIs("release"))

	must(t, os.WriteFile(filepath.Join(dir, "hang"), nil, 0o644))
	claim(true)
	eventually(t, "the command hangs", lastCallIs("take"))
	k.Claim(cluster.AddressClaim{})
	eventually(t, "the release interrupts it", lastCallIs("release"))
}

// A standby runs the command only once, so its report must show what the next failover would find.
func TestCommandOnAStandby(t *testing.T) {
	script := filepath.Join(t.TempDir(), "move")
	must(t, os.WriteFile(script, []byte("#!/bin/sh\n"), 0o755))
	command := &Command{Path: script, Address: netip.MustParseAddr("10.0.0.100")}
	must(t, command.Release(t.Context()))
	must(t, os.Chmod(script, 0o644))
	if command.Release(t.Context()) == nil {
		t.Error("a program that can no longer run is no problem")
	}
	must(t, os.Chmod(script, 0o755))
	must(t, command.Release(t.Context()))

	for want, mover := range map[cluster.Tri]Mover{cluster.Yes: command, cluster.No: &Link{}} {
		if got := NewKeeper("10.0.0.100/24", mover, nil).Claim(cluster.AddressClaim{}).ByCommand; got != want {
			t.Errorf("ByCommand is %s for a %T, want %s", got, mover, want)
		}
	}
}

// A late request of the former active node can move the address away at any time.
func TestCommandTakesTheAddressAgain(t *testing.T) {
	script := filepath.Join(t.TempDir(), "move")
	must(t, os.WriteFile(script, []byte("#!/bin/sh\necho $1 >>$0.calls\n[ ! -e $0.fails ]\n"), 0o755))
	c := &Command{Path: script, Address: netip.MustParseAddr("10.0.0.100")}
	for _, step := range []struct {
		name              string
		due, lease, fails bool
		calls             int
	}{
		{name: "the claim begins", lease: true, calls: 1},
		{name: "too early", lease: true, calls: 1},
		{name: "the second time", due: true, lease: true, calls: 2},
		{name: "too early again", lease: true, calls: 2},
		{name: "the third time", due: true, lease: true, calls: 3},
		{name: "without a lease", due: true, calls: 3},
		{name: "the provider fails", lease: true, fails: true, calls: 4},
		{name: "the provider is back", lease: true, calls: 5},
	} {
		if c.failedAt = (time.Time{}); step.due && !c.repeatAt.IsZero() {
			c.repeatAt = c.repeatAt.Add(-30 * time.Second)
		}
		must(t, os.RemoveAll(script+".fails"))
		if step.fails {
			must(t, os.WriteFile(script+".fails", nil, 0o644))
		}
		held, problem := c.Hold(t.Context(), func() cluster.AddressClaim { return cluster.AddressClaim{Lease: step.lease} })
		calls, _ := os.ReadFile(script + ".calls")
		if !held || (problem != nil) != step.fails || string(calls) != strings.Repeat("take\n", step.calls) {
			t.Fatalf("%s: held is %t, the problem is %v, and the calls are %q", step.name, held, problem, calls)
		}
	}
}

// With two voters, the active node loses its lease whenever the standby is down.
func TestCommandTakesAnUncontestedAddressWithoutALease(t *testing.T) {
	dir := t.TempDir()
	script, socket := filepath.Join(dir, "move"), filepath.Join(dir, "s")
	must(t, os.WriteFile(script, []byte("#!/bin/sh\n"), 0o755))
	k := NewKeeper("10.0.0.100/24", &Command{Path: script, Address: netip.MustParseAddr("10.0.0.100")}, slog.New(slog.DiscardHandler))
	l, err := net.Listen("unix", socket)
	must(t, err)
	go k.Run(t.Context())
	go func() { _ = k.Serve(t.Context(), l) }()
	claim := func(c cluster.AddressClaim) cluster.AddressReport {
		c.Until = time.Now().Add(longLease)
		report, _ := Send(socket, c)
		return report
	}
	uncontested := cluster.AddressClaim{Uncontested: true}
	eventually(t, "a host that has just booted is refused", func() bool { return claim(uncontested).Problem == errNoLease.Error() })
	eventually(t, "it has a lease", func() bool { return claim(cluster.AddressClaim{Lease: true}).Held })
	eventually(t, "it has released the address", func() bool { return !k.Claim(cluster.AddressClaim{}).Held })
	eventually(t, "it takes the address back", func() bool { return claim(uncontested).Held })
}

package membership

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership/discovery"
	"github.com/understudy-ha/understudy/node"
)

// hostRole makes the test binary play one host of TestFindManager, in that host's namespace.
const hostRole = "UNDERSTUDY_TEST_HOST"

// TestFindManager puts a joining host, a manager and a liar into network namespaces. The liar
// answers multicast DNS too, and has a certificate of another CA.
func TestFindManager(t *testing.T) {
	if role := strings.Fields(os.Getenv(hostRole)); len(role) > 0 {
		playHost(t, role)
		return
	}
	if os.Geteuid() != 0 {
		t.Log("not root: network namespaces cannot be made")
		return
	}
	for name, prefix := range map[string]string{"IPv4": "10.9.0.", "IPv6": "fd00:9::"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			joiner, manager, liar := prefix+"1", prefix+"2", prefix+"3"
			hosts := connectHosts(t, name, joiner, manager, liar)
			ours := managerCerts(t, manager)
			pin, err := ours.Pin()
			if err != nil {
				t.Fatal(err)
			}
			join := func(want string, contacts ...string) {
				t.Helper()
				out, _ := hostCommand(t, hosts[joiner], append([]string{"join", joiner, pin}, contacts...)...).CombinedOutput()
				if !strings.Contains(string(out), want) {
					t.Errorf("with the addresses %v: the output lacks %q:\n%s", contacts, want, out)
				}
			}
			join("no host answers multicast DNS")
			startManager(t, hosts[liar], liar, managerCerts(t, liar))
			join(certs.ErrWrongPin.Error())
			startManager(t, hosts[manager], manager, ours)
			chosen := "chose " + net.JoinHostPort(manager, "8009")
			join(chosen)
			join(chosen, prefix+"9", liar, manager) // no host has the first
		})
	}
}

// Anybody on the local network can answer with hundreds of addresses.
func TestManyFailedAddressesGiveAShortError(t *testing.T) {
	_, err := firstManager(t.Context(), "pin", slices.Repeat([]string{"127.0.0.1:1"}, 200))
	lines := strings.Split(fmt.Sprint(err), "\n")
	if len(lines) != 6 || !strings.Contains(lines[0], "127.0.0.1:1") || lines[5] != "and 195 more" {
		t.Errorf("the error has %d lines, from %q to %q", len(lines), lines[0], lines[len(lines)-1])
	}
}

func playHost(t *testing.T, role []string) {
	address := role[1]
	if role[0] == "join" {
		h := &node.Host{Record: node.Record{Node: cluster.Node{Address: address}}}
		j := joining{h: h, pin: role[2], progress: func(string) {}}
		for _, ip := range role[3:] {
			j.contacts = append(j.contacts, net.JoinHostPort(ip, "8009"))
		}
		err := j.findManager(t.Context())
		fmt.Println("chose", j.contact, err)
		return
	}
	conf, err := certs.Dir(role[2]).ServerTLS()
	if err != nil {
		t.Fatal(err)
	}
	l, err := tls.Listen("tcp", net.JoinHostPort(address, "8009"), conf)
	if err != nil {
		t.Fatal(err)
	}
	go discovery.Answer(t.Context(), address, 8009, slog.Default())
	if err := waitFor(t.Context(), func(context.Context) (bool, string) {
		groups, _ := os.ReadFile("/proc/net/igmp6") // the responder joins this group last
		return strings.Contains(string(groups), "ff0200000000000000000000000000fb"), ""
	}); err != nil {
		t.Fatal(err)
	}
	fmt.Println("ready")
	handler := api.Handler(api.Backend{Caller: certs.Peer})
	t.Fatal((&http.Server{Handler: handler, ErrorLog: log.New(io.Discard, "", 0)}).Serve(l))
}

// connectHosts gives each address a namespace on one bridge, and returns their names by address.
func connectHosts(t *testing.T, network string, addresses ...string) map[string]string {
	ip := func(format string, args ...any) {
		t.Helper()
		line := fmt.Sprintf(format, args...)
		if out, err := exec.Command("ip", strings.Fields(line)...).CombinedOutput(); err != nil {
			t.Fatalf("ip %s: %v: %s", line, err, out)
		}
	}
	namespace := func(n int) string {
		name := fmt.Sprintf("understudy-%d-%s-%d", os.Getpid(), network, n)
		ip("netns add %s", name)
		t.Cleanup(func() { ip("netns delete %s", name) })
		return name
	}
	hub, hosts := namespace(len(addresses)), map[string]string{}
	ip("-n %s link add br0 up type bridge mcast_snooping 0", hub)
	for i, address := range addresses {
		ns := namespace(i)
		ip("-n %s link add port%d up master br0 type veth peer eth0 netns %s", hub, i, ns)
		ip("-n %s link set eth0 addrgenmode none up", ns)
		if strings.Contains(address, ":") {
			ip("-n %s address add %s/64 dev eth0 nodad", ns, address)
		} else {
			ip("-n %s address add %s/24 dev eth0", ns, address)
		}
		hosts[address] = ns
	}
	return hosts
}

func hostCommand(t *testing.T, namespace string, role ...string) *exec.Cmd {
	c := exec.CommandContext(t.Context(), "ip", "netns", "exec", namespace, os.Args[0], "-test.run=^TestFindManager$")
	c.Env = append(os.Environ(), hostRole+"="+strings.Join(role, " "))
	return c
}

func startManager(t *testing.T, namespace, address string, dir certs.Dir) {
	c := hostCommand(t, namespace, "manager", address, string(dir))
	out, err := c.StdoutPipe()
	if err == nil {
		err = c.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Wait() }) // the test's context has killed it
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "ready\n" {
		t.Fatalf("the manager at %s did not start: %q, %v", address, line, err)
	}
}

// managerCerts returns the certificates of the first manager of a new cluster.
func managerCerts(t *testing.T, address string) certs.Dir {
	h := &node.Host{Certs: certs.Dir(filepath.Join(t.TempDir(), "ssl"))}
	h.Record.Node = cluster.Node{Name: "alpha", Address: address, Kind: cluster.Manager}
	if err := h.Certs.NewCA("c1"); err != nil {
		t.Fatal(err)
	}
	if err := (Renewal{Host: h}).install(t.Context()); err != nil {
		t.Fatal(err)
	}
	return h.Certs
}

package address

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// roleVariable tells a copy of the test binary what to be.
const roleVariable = "UNDERSTUDY_TEST_ROLE"

// TestMain runs the tests in a network namespace of their own. There they are the client.
func TestMain(m *testing.M) {
	switch os.Getenv(roleVariable) {
	case "client":
		os.Exit(m.Run())
	case "server":
		log.Fatal(runServer(os.Args[1]))
	case "keeper":
		log.Fatal(runKeeper(os.Args[1], os.Args[2]))
	}
	unshare := []string{"unshare", "--net"}
	if os.Geteuid() != 0 {
		unshare = append(unshare, "--map-root-user")
	}
	log.Fatal(syscall.Exec("/usr/bin/unshare", append(unshare, os.Args...), append(os.Environ(), roleVariable+"=client")))
}

// runServer greets each client with the host's name, and then says nothing.
func runServer(name string) error {
	l, err := net.Listen("tcp", ":7000")
	if err != nil {
		return err
	}
	fmt.Println("listening")
	for {
		conn, err := l.Accept()
		if err != nil {
			return err
		}
		go func() {
			defer conn.Close()
			fmt.Fprintln(conn, name)
			_, _ = io.Copy(io.Discard, conn)
		}()
	}
}

func runKeeper(address, socket string) error {
	_ = os.Remove(socket) // of a keeper that was killed
	l, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	k := NewKeeper(address, &Link{Prefix: netip.MustParsePrefix(address)}, slog.Default())
	go k.Run(context.Background())
	return k.Serve(context.Background(), l)
}

// network is a bridge in the namespace of the tests.
type network struct {
	t       *testing.T
	bridge  string
	format  string // of an address with its network, given its last number
	address netip.Prefix
}

var bridges atomic.Int32

// onBothFamilies runs a test on an IPv4 and on an IPv6 network, with the hosts a and b.
func onBothFamilies(t *testing.T, test func(t *testing.T, a, b *host)) {
	t.Parallel()
	for family, format := range map[string]string{"IPv4": "10.0.%d.%%d/24", "IPv6": "fd00:%d::%%d/64"} {
		t.Run(family, func(t *testing.T) {
			t.Parallel()
			n := newNetwork(t, format)
			test(t, n.addHost("a", 1), n.addHost("b", 2))
		})
	}
}

// newNetwork adds a bridge. Its number fills in the first verb of format.
func newNetwork(t *testing.T, format string) *network {
	id := bridges.Add(1)
	n := &network{t: t, bridge: fmt.Sprint("br", id), format: fmt.Sprintf(format, id)}
	n.address = netip.MustParsePrefix(fmt.Sprintf(n.format, 100))
	run(t, "ip link add %s type bridge mcast_snooping 0", n.bridge)
	run(t, "ip link set %s up", n.bridge)
	run(t, "ip address add %s dev %s", n.entry(9), n.bridge)
	return n
}

// entry returns the arguments with which "ip address add" adds an address that works at once.
func (n *network) entry(number int) string {
	if n.address.Addr().Is6() {
		return fmt.Sprintf(n.format+" nodad", number)
	}
	return fmt.Sprintf(n.format, number)
}

func run(t *testing.T, format string, args ...any) string {
	t.Helper()
	argv := strings.Fields(fmt.Sprintf(format, args...))
	out, err := exec.Command(argv[0], argv[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v: %s", argv, err, out)
	}
	return string(out)
}

// host is a network namespace with a server and a keeper.
type host struct {
	*network
	name   string
	own    netip.Addr
	pid    int // of the server, which holds the namespace
	socket string
	keeper *exec.Cmd
}

func (n *network) addHost(name string, number int) *host {
	h := &host{network: n, name: name, socket: filepath.Join(n.t.TempDir(), "s")}
	h.own = netip.MustParsePrefix(fmt.Sprintf(n.format, number)).Addr()
	server := h.command("server", "unshare", "--net", os.Args[0], name)
	out, err := server.StdoutPipe()
	must(n.t, err)
	h.start(server)
	_, err = bufio.NewReader(out).ReadString('\n')
	must(n.t, err)
	h.pid = server.Process.Pid
	run(n.t, "ip link add %s%s up master %[1]s type veth peer name eth0 netns %[3]d", n.bridge, name, h.pid)
	h.ip("link set lo up")
	h.ip("link set eth0 up")
	h.ip("address add " + n.entry(number) + " dev eth0")
	eventually(n.t, name+" is reachable", func() bool { return greeting(h.own) == name })
	h.startKeeper()
	return h
}

func (h *host) command(role string, argv ...string) *exec.Cmd {
	c := exec.Command(argv[0], argv[1:]...)
	c.Env, c.Stderr = append(os.Environ(), roleVariable+"="+role), h.t.Output()
	c.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return c
}

func (h *host) start(c *exec.Cmd) {
	must(h.t, c.Start())
	h.t.Cleanup(func() { kill(c) })
}

func kill(c *exec.Cmd) {
	_ = c.Process.Kill()
	_ = c.Wait()
}

func (h *host) startKeeper() {
	h.keeper = h.command("keeper", "nsenter", "--net", "--target", strconv.Itoa(h.pid), os.Args[0], h.address.String(), h.socket)
	h.start(h.keeper)
}

func (h *host) ip(arguments string) string {
	h.t.Helper()
	return run(h.t, "nsenter --net --target %d ip %s", h.pid, arguments)
}

// hasAddress asks the host's kernel.
func (h *host) hasAddress() bool {
	h.t.Helper()
	return strings.Contains(h.ip("address show"), " "+h.address.Addr().String()+"/")
}

func (h *host) mac() string {
	h.t.Helper()
	return strings.Fields(h.ip("-brief link show eth0"))[2]
}

// handler plays handler-runner: it renews a claim until it is frozen.
type handler struct {
	freeze func()
	latest atomic.Pointer[cluster.AddressReport]
}

// longLease outlasts every test.
const longLease = time.Minute

func (h *host) claim(lifetime time.Duration, lease bool, overrule ...string) *handler {
	ctx, cancel := context.WithCancel(h.t.Context())
	var running sync.WaitGroup
	c := &handler{freeze: func() { cancel(); running.Wait() }}
	c.latest.Store(&cluster.AddressReport{})
	running.Go(func() {
		for wait.Sleep(ctx, 20*time.Millisecond) == nil {
			claim := cluster.AddressClaim{Until: time.Now().Add(lifetime), Lease: lease, Overrule: overrule}
			if r, err := Send(h.socket, claim); err == nil {
				c.latest.Store(&r)
			}
		}
	})
	h.t.Cleanup(c.freeze)
	return c
}

func (c *handler) holds() bool        { return c.latest.Load().Held }
func (c *handler) seesConflict() bool { return c.hasProblem(ErrInUse.Error())() }

func (c *handler) hasProblem(text string) func() bool {
	return func() bool { return strings.Contains(c.latest.Load().Problem, text) }
}

func (h *host) release() {
	h.t.Helper()
	eventually(h.t, h.name+" releases the address", func() bool {
		r, err := Send(h.socket, cluster.AddressClaim{})
		return err == nil && !r.Held
	})
}

func dial(address netip.Addr, timeout time.Duration) (net.Conn, string, error) {
	d := net.Dialer{Timeout: timeout, KeepAlive: -1}
	conn, err := d.Dial("tcp", netip.AddrPortFrom(address, 7000).String())
	if err != nil {
		return nil, "", err
	}
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	name, err := bufio.NewReader(conn).ReadString('\n')
	return conn, strings.TrimSpace(name), err
}

// greeting returns the name of the host that a client reaches at an address, or "".
func greeting(address netip.Addr) string {
	conn, name, _ := dial(address, 200*time.Millisecond)
	if conn != nil {
		conn.Close()
	}
	return name
}

// waitTimeout is shorter than longLease, and than the time for which a client trusts its cache.
const waitTimeout = 14 * time.Second

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	if wait.Until(ctx, 20*time.Millisecond, func() (bool, error) { return ok(), nil }) != nil {
		t.Fatalf("waited in vain until %s", what)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

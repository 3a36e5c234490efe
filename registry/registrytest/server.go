// Package registrytest runs real Consul servers for tests.
package registrytest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
)

// Server is a Consul server that runs until the test ends.
type Server struct {
	Address string // ip:port of the HTTP API
	Token   string // management token; empty without ACLs
	Config  registry.AgentConfig

	t    testing.TB
	file string
	log  string
	cmd  *exec.Cmd
}

// Start runs the first server of a cluster on a loopback address, with ACLs and plain HTTP. It
// waits until the server is Consul's leader. consul must be on PATH.
func Start(t testing.TB, address string) *Server {
	t.Helper()
	return StartWith(t, registry.AgentConfig{
		Name: NodeName(address), Address: address, Bootstrap: true, DataDir: t.TempDir(), Tokens: tokens(),
	})
}

// root is the management token of every test cluster. For brevity, agents and DNS use it too.
const root = "2f7f4a53-9b6a-4d6c-8a57-5d3a1c0e9f11"

func tokens() registry.Secrets {
	return registry.Secrets{registry.HolderAgent: root, registry.HolderDNS: root, registry.HolderOperator: root}
}

// Join runs another server that joins the given addresses, and waits until it knows a leader. The
// server is not a voter yet; see registry.Raft.WaitVoter.
func Join(t testing.TB, address string, others ...string) *Server {
	t.Helper()
	return StartWith(t, registry.AgentConfig{
		Name: NodeName(address), Address: address, Join: others, DataDir: t.TempDir(), Tokens: tokens(),
	})
}

// NodeName returns the name that Start and Join give a node: node-1-11 for 127.10.1.11.
func NodeName(address string) string {
	return "node-" + strings.Join(strings.Split(address, ".")[2:], "-")
}

// StartWith runs an agent with the given configuration. With TLS it waits until the API's port is
// open. Otherwise it waits for a leader and for the ACL bootstrap, if any.
func StartWith(t testing.TB, conf registry.AgentConfig) *Server {
	t.Helper()
	dir := t.TempDir()
	s := &Server{
		Address: conf.APIAddress(), Token: conf.Tokens[registry.HolderOperator], Config: conf, t: t,
		file: filepath.Join(dir, "consul.json"), log: filepath.Join(dir, "consul.log"),
	}
	s.WriteConfig()
	t.Cleanup(func() {
		s.Kill()
		if text, _ := os.ReadFile(s.log); t.Failed() {
			t.Logf("the log of %s ends with:\n%s", conf.Name, text[max(0, len(text)-2000):])
		}
	})
	s.Restart()
	return s
}

// WriteConfig writes s.Config to the file that the agent reads when it starts or reloads.
func (s *Server) WriteConfig() {
	s.t.Helper()
	text, err := s.Config.JSON()
	if err != nil {
		s.t.Fatal(err)
	}
	if err := os.WriteFile(s.file, text, 0o600); err != nil {
		s.t.Fatal(err)
	}
}

// AddLimits adds settings in JSON to the section "limits", for the next start of the agent.
func (s *Server) AddLimits(settings string) {
	s.t.Helper()
	const section = `"limits": {`
	text, err := os.ReadFile(s.file)
	if err == nil {
		err = os.WriteFile(s.file, []byte(strings.Replace(string(text), section, section+settings+",", 1)), 0o600)
	}
	if err != nil {
		s.t.Fatal(err)
	}
}

// Log returns what the agent has logged since its first start.
func (s *Server) Log() string {
	text, _ := os.ReadFile(s.log) // empty before the first start
	return string(text)
}

// PID returns the agent's PID, or 0 while it is down.
func (s *Server) PID() int {
	if s.cmd == nil {
		return 0
	}
	return s.cmd.Process.Pid
}

// Kill sends SIGKILL to the agent and waits for it to exit.
func (s *Server) Kill() {
	if s.cmd == nil {
		return
	}
	_ = s.cmd.Process.Kill()
	_ = s.cmd.Wait()
	s.cmd = nil
}

// Stop sends SIGTERM to the agent, as an init system would, and waits for it to exit.
func (s *Server) Stop() {
	s.t.Helper()
	s.Signal(syscall.SIGTERM)
	_ = s.cmd.Wait()
	s.cmd = nil
}

// Signal sends a signal to the agent. After SIGSTOP it waits until the agent is suspended, because
// it could still answer a request until then.
func (s *Server) Signal(sig syscall.Signal) {
	s.t.Helper()
	if s.cmd == nil {
		s.t.Fatal("the consul agent is not running")
	}
	if err := s.cmd.Process.Signal(sig); err != nil {
		s.t.Fatal(err)
	}
	if sig == syscall.SIGSTOP {
		if err := unix.Waitid(unix.P_PID, s.cmd.Process.Pid, nil, unix.WSTOPPED, nil); err != nil {
			s.t.Fatal(err)
		}
	}
}

// Restart kills the agent if it runs, starts it on the same data, and waits as
// StartWith does.
func (s *Server) Restart() {
	s.t.Helper()
	s.start()
	s.waitReady(s.ready())
}

// StartAlone is like Restart for a server that will find no leader. It waits only for the port.
func (s *Server) StartAlone() {
	s.t.Helper()
	s.start()
	s.waitReady(s.listens)
}

func (s *Server) start() {
	s.t.Helper()
	s.Kill()
	consul, err := exec.LookPath("consul")
	if err != nil {
		s.t.Fatalf("these tests run against a real Consul: put bin/ on PATH: %v", err)
	}
	out, err := os.OpenFile(s.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		s.t.Fatal(err)
	}
	defer out.Close()
	cmd := exec.Command(consul, "agent", "-config-file", s.file)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.Env = append(os.Environ(), "GODEBUG=multipathtcp=0") // such a listener takes no packet filter
	// No cleanup runs if the test binary itself is killed.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	started, ended := make(chan error), make(chan struct{})
	s.t.Cleanup(func() { close(ended) })
	go func() {
		runtime.LockOSThread() // the signal comes when the thread ends, so nobody else may end it
		defer runtime.UnlockOSThread()
		started <- cmd.Start()
		<-ended
	}()
	if err := <-started; err != nil {
		s.t.Fatal(err)
	}
	s.cmd = cmd
}

// Wipe kills the agent, deletes its data, and starts it empty.
func (s *Server) Wipe() {
	s.t.Helper()
	s.Kill()
	if err := os.RemoveAll(s.Config.DataDir); err != nil {
		s.t.Fatal(err)
	}
	s.Restart()
}

// Client returns a client of this server, which is closed when the test ends.
func (s *Server) Client() *registry.Client {
	s.t.Helper()
	c, err := registry.Open(registry.Config{Address: s.Address, Token: s.Token})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(c.Close)
	return c
}

func (s *Server) ready() func(context.Context) error {
	if s.Config.CertFile != "" {
		return s.listens
	}
	return s.hasLeader
}

func (s *Server) waitReady(ready func(context.Context) error) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	for {
		err := ready(ctx)
		if err == nil {
			return
		}
		select {
		case <-ctx.Done():
			text, _ := os.ReadFile(s.log)
			s.t.Fatalf("consul on %s is not ready: %v\n%s", s.Config.Address, err, text)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

func (s *Server) listens(ctx context.Context) error {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", s.Address)
	if err != nil {
		return err
	}
	return conn.Close()
}

func (s *Server) hasLeader(ctx context.Context) error {
	c, err := registry.Open(registry.Config{Address: s.Address, Token: s.Token})
	if err != nil {
		return err
	}
	defer c.Close()
	if s.Token != "" && s.Config.Bootstrap {
		if err := c.ACL.Bootstrap(ctx); err != nil {
			return err
		}
	}
	_, ok, err := c.Raft.Leader(ctx)
	if err == nil && !ok {
		err = errors.New("no leader yet")
	}
	if err != nil {
		return err
	}
	_, err = c.Store.View(ctx)
	return err
}

// Lookup asks the DNS server at ip:port for the sorted addresses of the nodes of a role. An empty
// result is not an error.
func Lookup(ctx context.Context, dns string, role cluster.Role) ([]string, error) {
	addresses, err := resolver(dns).LookupHost(ctx, registry.DNSName(role)+".")
	var problem *net.DNSError
	if errors.As(err, &problem) && problem.IsNotFound {
		return nil, nil
	}
	slices.Sort(addresses)
	return addresses, err
}

// LookupPort returns the PostgreSQL port of the only node of a role.
func LookupPort(ctx context.Context, dns string, role cluster.Role) (port int, err error) {
	_, list, err := resolver(dns).LookupSRV(ctx, "", "", registry.DNSName(role)+".")
	if err != nil || len(list) != 1 {
		return 0, fmt.Errorf("%d answers, not one: %w", len(list), err)
	}
	return int(list[0].Port), nil
}

func resolver(dns string) *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, network, dns)
	}}
}

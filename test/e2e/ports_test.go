package e2e

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
)

// TestPorts connects to every port that docs/explanation/security.md lists, as a stranger and as a
// member. It also checks that no other port is open.
func TestPorts(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "po", "127.40.35.11", 3)
	g.waitHealthy(t, "node1", 3)
	listed := documentedPorts(t)
	v := newPortClients(t, g)
	checks := map[string]func(*portClients, *testing.T){
		"5432": (*portClients).checkPostgres, "8008": (*portClients).checkStatus, "8009": (*portClients).checkAPI,
		"8300": (*portClients).checkConsulServers, "8301": (*portClients).checkGossip, "8500": (*portClients).checkConsulAPI,
		"8600": (*portClients).checkDNS, "22000": (*portClients).checkSyncthing,
		"/run/understudy/file-sync.sock":           (*portClients).checkFileSyncSocket,
		"8010":                                     (*portClients).checkDashboard,
		"/run/understudy/job-runner.sock":          (*portClients).checkJobRunnerSocket,
		"/run/understudy/monitor.sock":             (*portClients).checkMonitorSocket,
		"/run/understudy/config-helper.sock":       (*portClients).checkConfigSocket,
		"/run/understudy-sockets/postgres-helper":  (*portClients).checkHelperSocket,
		"/run/understudy/postgresql/.s.PGSQL.5432": (*portClients).checkPostgresSocket,
		"/run/postgresql/.s.PGSQL.5432":            (*portClients).checkPostgresSocket,
	}
	if a, b := slices.Sorted(maps.Keys(checks)), slices.Sorted(maps.Keys(listed)); !slices.Equal(a, b) {
		t.Errorf("the test checks the ports %v, but security.md lists %v", a, b)
	}
	for _, n := range g.nodes {
		t.Run("no other port is open on "+n.Name, func(t *testing.T) { g.checkOpenPorts(t, n, listed) })
	}
	for port := range listed {
		if check := checks[port]; check != nil {
			t.Run(strings.ReplaceAll(port, "/", "_"), func(t *testing.T) { v.port = port; check(v, t) })
		}
	}
	t.Run("a join without a token", v.joinWithoutToken)
	t.Run("under load", v.underLoad)
}

var portRow = regexp.MustCompile("(?m)^\\| `?([0-9]+|/[^`|]+)`? \\| ([^|]+) \\|")

// documentedPorts reads the table of security.md: the protocols by port, or by the path of a
// socket.
func documentedPorts(t *testing.T) map[string][]string {
	t.Helper()
	text, err := os.ReadFile("../../docs/explanation/security.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(text), "<!-- begin security ports")
	table, _, _ = strings.Cut(table, "<!-- end security ports")
	found := map[string][]string{}
	for _, m := range portRow.FindAllStringSubmatch(table, -1) {
		for _, protocol := range []string{"TCP", "UDP", "Unix"} {
			if strings.Contains(m[2], protocol) {
				found[m[1]] = append(found[m[1]], strings.ToLower(protocol))
			}
		}
	}
	return found
}

// checkOpenPorts compares what the processes of a node listen on with the table.
func (g *testCluster) checkOpenPorts(t *testing.T, n dev.NodeInfo, listed map[string][]string) {
	t.Helper()
	var want []string
	for port, protocols := range listed {
		for _, p := range protocols {
			if p == "unix" {
				want = append(want, p+" "+filepath.Join(n.Root, port))
			} else {
				want = append(want, p+" "+n.Address+":"+port)
			}
		}
	}
	// Skip the init of a dev node and the example application.
	others := []string{"unix " + filepath.Join(n.Root, "run/understudy/init.sock"), "tcp " + n.Address + ":8080"}
	got := slices.DeleteFunc(listening(t, n.Pids["init"]), func(s string) bool { return slices.Contains(others, s) })
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("open ports:\n%s\nwant:\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// listening returns what a process and its descendants listen on.
func listening(t *testing.T, init int) (all []string) {
	t.Helper()
	open := map[string]bool{}
	for _, pid := range procs.Snapshot().Tree(init) {
		p, err := procfs.NewProc(pid)
		if err != nil {
			continue // it has exited
		}
		targets, _ := p.FileDescriptorTargets() // it may have exited
		for _, target := range targets {
			open[target] = true
		}
	}
	ours := func(inode uint64) bool { return open[fmt.Sprintf("socket:[%d]", inode)] }
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		t.Fatal(err)
	}
	tcp, tcpErr := proc.NetTCP()
	tcp6, tcp6Err := proc.NetTCP6()
	udp, udpErr := proc.NetUDP()
	udp6, udp6Err := proc.NetUDP6()
	unix, unixErr := proc.NetUNIX()
	for _, err := range []error{tcpErr, tcp6Err, udpErr, udp6Err, unixErr} {
		if err != nil && !errors.Is(err, fs.ErrNotExist) { // a machine may lack IPv6
			t.Fatal(err)
		}
	}
	const tcpListens, udpUnconnected, unixListens = 0x0a, 0x07, 0x10000
	for _, s := range append(tcp, tcp6...) {
		if s.St == tcpListens && ours(s.Inode) {
			all = append(all, "tcp "+net.JoinHostPort(s.LocalAddr.String(), fmt.Sprint(s.LocalPort)))
		}
	}
	for _, s := range append(udp, udp6...) {
		if s.St == udpUnconnected && ours(s.Inode) {
			all = append(all, "udp "+net.JoinHostPort(s.LocalAddr.String(), fmt.Sprint(s.LocalPort)))
		}
	}
	for _, s := range unix.Rows {
		if s.Flags == unixListens && ours(s.Inode) {
			all = append(all, "unix "+s.Path) // an abstract socket begins with "@"
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

package e2e

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/dev"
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
		"/run/understudy/postgres-helper.sock":     (*portClients).checkHelperSocket,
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
	inodes := socketsOf(t, init)
	for _, protocol := range []string{"tcp", "tcp6", "udp", "udp6"} {
		// "sl local_address rem_address st ... inode": st is 0A for a listening TCP socket, and 07 for an
		// unconnected UDP socket.
		state := map[bool]string{true: "0A", false: "07"}[protocol[:3] == "tcp"]
		for _, f := range procNet(t, protocol) {
			if len(f) > 9 && f[3] == state && inodes[f[9]] {
				all = append(all, protocol[:3]+" "+addrPort(t, f[1]))
			}
		}
	}
	// "Num RefCount Protocol Flags Type St Inode Path": flag 0x10000 marks a listening socket.
	// Abstract sockets begin with "@".
	for _, f := range procNet(t, "unix") {
		if len(f) > 7 && f[3] == "00010000" && inodes[f[6]] {
			all = append(all, "unix "+f[7])
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

func procNet(t *testing.T, table string) (rows [][]string) {
	t.Helper()
	text, err := os.ReadFile("/proc/net/" + table)
	if errors.Is(err, fs.ErrNotExist) { // without IPv6
		return nil
	}
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(text)) {
		rows = append(rows, strings.Fields(line))
	}
	return rows
}

// addrPort parses an address in /proc/net, whose 32-bit words are in native byte order.
func addrPort(t *testing.T, text string) string {
	t.Helper()
	host, port, _ := strings.Cut(text, ":")
	number, err := strconv.ParseUint(port, 16, 16)
	if err != nil {
		t.Fatal(err)
	}
	var raw []byte
	for i := 0; i+8 <= len(host); i += 8 {
		word, err := strconv.ParseUint(host[i:i+8], 16, 32)
		if err != nil {
			t.Fatal(err)
		}
		raw = append(raw, byte(word), byte(word>>8), byte(word>>16), byte(word>>24))
	}
	a, _ := netip.AddrFromSlice(raw)
	return netip.AddrPortFrom(a.Unmap(), uint16(number)).String()
}

// socketsOf returns the inodes of all sockets of a process and its descendants.
func socketsOf(t *testing.T, init int) map[string]bool {
	t.Helper()
	parents := map[int]int{}
	stats, _ := filepath.Glob("/proc/[0-9]*/stat")
	for _, file := range stats {
		text, err := os.ReadFile(file)
		if err != nil {
			continue // it has ended
		}
		// "pid (name) state ppid ...": the name may contain any character.
		_, rest, _ := strings.Cut(string(text[strings.LastIndexByte(string(text), ')'):]), " ")
		pid, _ := strconv.Atoi(strings.Split(file, "/")[2])
		parents[pid], _ = strconv.Atoi(strings.Fields(rest)[1])
	}
	inodes := map[string]bool{}
	for pid := range parents {
		p := pid
		for p != init && p > 1 {
			p = parents[p]
		}
		if p != init {
			continue
		}
		links, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
		for _, l := range links {
			to, _ := os.Readlink(l)
			if inode, ok := strings.CutPrefix(to, "socket:["); ok {
				inodes[strings.TrimSuffix(inode, "]")] = true
			}
		}
	}
	return inodes
}

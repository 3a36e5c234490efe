package pgrepl

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/internal/command"
)

func TestCheckListenerFindsTheOwner(t *testing.T) {
	for _, c := range []struct {
		network, listen, node string
		isFound               bool
	}{
		{"tcp4", "127.10.7.15", "127.10.7.15", true},
		{"tcp4", "127.10.7.15", "127.10.7.16", false},
		{"tcp4", "0.0.0.0", "127.10.7.15", true},
		{"tcp4", "0.0.0.0", "::1", false},
		{"tcp6", "::", "127.10.7.15", false}, // it can exist beside the server's socket
		{"tcp6", "::", "::1", true},
		{"tcp6", "::1", "::1", true},
	} {
		l, err := net.Listen(c.network, net.JoinHostPort(c.listen, "0"))
		if err != nil {
			t.Logf("skipping %v: %v", c, err) // the host may lack IPv6
			continue
		}
		for uid, mustFail := range map[int]bool{os.Geteuid(): false, os.Geteuid() + 1: c.isFound} {
			s := assemble(Config{Address: c.node, Port: l.Addr().(*net.TCPAddr).Port}, &systemUser{command.Runner{UID: uid}})
			if _, err := s.Monitor.checkListener(); (err != nil) != mustFail {
				t.Errorf("%v, for a server of the user %d: got %v", c, uid, err)
			}
		}
		l.Close()
	}
}

// The kernel drops new connections while the server's queue is full, as when hundreds of clients
// log in at once. A failover would only move those clients to the next node.
func TestPingPassesWhileClientsFillTheQueue(t *testing.T) {
	l, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: net.ParseIP("127.10.7.15")})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	raw, _ := l.SyscallConn()
	_ = raw.Control(func(fd uintptr) { err = syscall.Listen(int(fd), 0) }) // room for one connection
	client, dialErr := net.Dial("tcp", l.Addr().String())
	if err := errors.Join(err, dialErr); err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	for uid, mustFail := range map[int]bool{os.Geteuid(): false, os.Geteuid() + 1: true} {
		s := assemble(Config{Address: "127.10.7.15", Port: l.Addr().(*net.TCPAddr).Port}, &systemUser{command.Runner{UID: uid}})
		if err := s.Monitor.Ping(ctx); (err != nil) != mustFail {
			t.Errorf("for a server of the user %d: got %v", uid, err)
		}
	}
}

// Any local user can add listeners, and the time to list them grows with the square of their
// number.
func TestManyListenersDoNotDelayThePortCheck(t *testing.T) {
	const other, ours = "0: 00000000:0001 00000000:0000 0A 0:0 0:0 0 7\n", "0: 00000000:1538 00000000:0000 0A 0:0 0:0 0 7\n"
	for others, want := range map[int]bool{100: true, 5000: false} {
		table := filepath.Join(t.TempDir(), "tcp")
		if err := os.WriteFile(table, []byte("heading\n"+strings.Repeat(other, others)+ours), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, found := findListener(table, netip.MustParseAddrPort("192.0.2.1:5432")); found != want {
			t.Errorf("after %d other listeners: found is %t", others, found)
		}
	}
}

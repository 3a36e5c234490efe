package pgrepl

import (
	"net"
	"os"
	"testing"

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
		{"tcp", "::", "127.10.7.15", true},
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
			if err := s.Monitor.checkListener(); (err != nil) != mustFail {
				t.Errorf("%v, for a server of the user %d: got %v", c, uid, err)
			}
		}
		l.Close()
	}
}

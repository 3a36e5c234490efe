package pgrepl

import (
	"bufio"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"net/netip"
	"os"
	"strconv"
	"strings"
)

// checkListener fails if another user listens on the server's port. Any local user can take that
// port while the server restarts, and PostgreSQL then only logs a warning. A failure ends the
// lease, so an unknown owner passes. It reports whether clients wait for the server to accept them.
func (m *Monitor) checkListener() (busy bool, err error) {
	at, err := netip.ParseAddrPort(m.hostPort())
	if err != nil {
		return false, nil
	}
	tables := []string{"tcp6"} // a socket for IPv6 can have a mapped IPv4 address
	if at.Addr().Is4() {
		tables = []string{"tcp", "tcp6"}
	}
	for _, table := range tables {
		switch l, found := findListener("/proc/self/net/"+table, at); {
		case found && l.uid != m.data.user.UID:
			return false, fmt.Errorf("another user (UID %d) listens on %s; stop that program", l.uid, at)
		case found:
			return l.busy, nil
		}
	}
	return false, nil
}

// listener describes a listening socket.
type listener struct {
	uid  int
	busy bool // its queue has connections that were not accepted yet
}

// maxListeners bounds the search. Any local user can add listeners, and must not make the check
// late.
const maxListeners = 1000

// findListener returns the socket in a table of /proc that listens on an address. No other socket
// can then listen there. procfs would also read all connections, which follow.
func findListener(table string, at netip.AddrPort) (l listener, found bool) {
	const local, state, queues, owner, listening = 1, 3, 4, 7, "0A"
	f, err := os.Open(table)
	if err != nil {
		return l, false
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 512) // for a longer read, the kernel would search its whole table of connections
	lines.Scan()           // the heading
	for n := 0; n < maxListeners && lines.Scan(); n++ {
		fields := strings.Fields(lines.Text())
		if len(fields) <= owner || fields[state] != listening {
			break
		}
		address, hasPort := strings.CutSuffix(fields[local], fmt.Sprintf(":%04X", at.Port()))
		ip := procAddress(address)
		if hasPort && (ip == at.Addr() || ip.IsUnspecified() && ip.Is4() == at.Addr().Is4()) {
			uid, err := strconv.Atoi(fields[owner])
			_, waiting, _ := strings.Cut(fields[queues], ":")
			return listener{uid, strings.Trim(waiting, "0") != ""}, err == nil
		}
	}
	return l, false
}

// procAddress parses an address that /proc prints as words of 32 bits. It is zero if invalid.
func procAddress(text string) netip.Addr {
	raw, _ := hex.DecodeString(text)
	for i := 0; i+4 <= len(raw); i += 4 {
		binary.NativeEndian.PutUint32(raw[i:], binary.BigEndian.Uint32(raw[i:]))
	}
	ip, _ := netip.AddrFromSlice(raw)
	return ip.Unmap()
}

package address

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// resetTimeout limits how long the resets delay the removal of the address. Consul keeps the lock
// for 200 ms after the end of a lease.
const resetTimeout = 50 * time.Millisecond

// resetConnections aborts the TCP connections to an address of this host. A client that waits for
// an answer sends nothing, and would never learn that the address has moved.
func resetConnections(address netip.Addr) error {
	deadline := time.Now().Add(resetTimeout)
	for _, family := range []uint8{unix.AF_INET, unix.AF_INET6} { // IPv6 sockets also serve IPv4
		sockets, err := netlink.SocketDiagTCP(family)
		if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
			return fmt.Errorf("list connections: %w", err)
		}
		for _, s := range sockets {
			if addrOf(s.ID.Source) != address || s.State == netlink.TCP_LISTEN || s.State == netlink.TCP_TIME_WAIT {
				continue
			}
			request := nl.NewNetlinkRequest(nl.SOCK_DESTROY, unix.NLM_F_ACK)
			request.AddRawData(diagRequest(s))
			_, err := request.Execute(unix.NETLINK_INET_DIAG, 0)
			if err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.ESTALE) { // closed meanwhile
				return fmt.Errorf("reset a connection: %w", err)
			}
			if time.Now().After(deadline) {
				return nil
			}
		}
	}
	return nil
}

// diagRequest returns the struct inet_diag_req_v2 that names a socket; see sock_diag(7).
// netlink.SocketDestroy cannot name IPv6 sockets.
func diagRequest(s *netlink.Socket) []byte {
	b := []byte{s.Family, unix.IPPROTO_TCP, 0, 0, 0, 0, 0, 0}
	b = binary.BigEndian.AppendUint16(b, s.ID.SourcePort)
	b = binary.BigEndian.AppendUint16(b, s.ID.DestinationPort)
	var source, destination [16]byte
	if s.Family == unix.AF_INET {
		copy(source[:], s.ID.Source.To4())
		copy(destination[:], s.ID.Destination.To4())
	} else {
		copy(source[:], s.ID.Source)
		copy(destination[:], s.ID.Destination)
	}
	b = append(append(b, source[:]...), destination[:]...)
	for _, word := range []uint32{s.ID.Interface, s.ID.Cookie[0], s.ID.Cookie[1]} {
		b = binary.NativeEndian.AppendUint32(b, word)
	}
	return b
}

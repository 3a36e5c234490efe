package address

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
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
		sockets, err := listConnections(family, address)
		if err != nil {
			return fmt.Errorf("list connections: %w", err)
		}
		for _, id := range sockets {
			request := diagRequest(nl.SOCK_DESTROY, unix.NLM_F_ACK, family, id)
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

// socketID is the struct inet_diag_sockid; see sock_diag(7).
type socketID [48]byte

// listConnections returns the connections to an address. The kernel selects them, because a list of
// all sockets can take longer than resetTimeout. Anybody can leave thousands in TIME_WAIT.
func listConnections(family uint8, address netip.Addr) (list []socketID, err error) {
	request := diagRequest(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP, family, socketID{})
	request.AddRawData(localAddressFilter(address))
	err = request.ExecuteIter(unix.NETLINK_INET_DIAG, nl.SOCK_DIAG_BY_FAMILY, func(message []byte) bool {
		list = append(list, socketID(message[4:])) // a struct inet_diag_msg
		return true
	})
	if errors.Is(err, netlink.ErrDumpInterrupted) {
		err = nil
	}
	return list, err
}

// diagRequest returns a request with the struct inet_diag_req_v2. Package netlink can neither
// filter a list nor destroy an IPv6 socket.
func diagRequest(kind, flags int, family uint8, id socketID) *nl.NetlinkRequest {
	const states = 0xfff &^ (1<<netlink.TCP_LISTEN | 1<<netlink.TCP_TIME_WAIT)
	request := nl.NewNetlinkRequest(kind, flags)
	request.AddRawData(binary.NativeEndian.AppendUint32([]byte{family, unix.IPPROTO_TCP, 0, 0}, states))
	request.AddRawData(id[:])
	return request
}

// localAddressFilter returns the attribute with which "ss src ADDRESS" filters. It holds the
// structs inet_diag_bc_op and inet_diag_hostcond of linux/inet_diag.h.
func localAddressFilter(address netip.Addr) []byte {
	const bytecode, matchSource, anyPort = 1, 7, math.MaxUint32
	family, size := uint8(unix.AF_INET6), uint8(12+16)
	if address.Is4() {
		family, size = unix.AF_INET, 12+4
	}
	// A jump to the end accepts a socket, and one beyond the end skips it.
	b := binary.NativeEndian.AppendUint16([]byte{matchSource, size}, uint16(size)+4)
	b = binary.NativeEndian.AppendUint32(append(b, family, uint8(address.BitLen()), 0, 0), anyPort)
	return nl.NewRtAttr(bytecode, append(b, address.AsSlice()...)).Serialize()
}

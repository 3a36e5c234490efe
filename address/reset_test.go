package address

import (
	"io"
	"net"
	"net/netip"
	"testing"

	"golang.org/x/sys/unix"
)

// A stranger or a local user can create any number of other sockets. If the kernel listed those,
// the address would leave late, and its clients would get no reset.
func TestOnlyConnectionsToTheAddressAreListed(t *testing.T) {
	t.Parallel()
	run(t, "ip link set lo up")
	run(t, "ip address add fd01::1/128 dev lo nodad")
	run(t, "ip address add fd01::2/128 dev lo nodad")
	for _, c := range []struct {
		network, address, other string
		family                  uint8
	}{
		{"tcp4", "127.0.1.1", "127.0.1.2", unix.AF_INET},
		{"tcp", "127.0.2.1", "127.0.2.2", unix.AF_INET6},
		{"tcp6", "fd01::1", "fd01::2", unix.AF_INET6},
	} {
		l, err := net.Listen(c.network, ":0")
		must(t, err)
		t.Cleanup(func() { l.Close() })
		connect := func(to string) (client, server net.Conn) {
			d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(c.other)}}
			client, err := d.Dial("tcp", (&net.TCPAddr{IP: net.ParseIP(to), Port: l.Addr().(*net.TCPAddr).Port}).String())
			must(t, err)
			server, err = l.Accept()
			must(t, err)
			t.Cleanup(func() { client.Close(); server.Close() })
			return client, server
		}
		connect(c.address)
		connect(c.other)
		client, server := connect(c.address)
		must(t, server.Close()) // the first to close gets TIME_WAIT
		_, err = io.Copy(io.Discard, client)
		must(t, err)
		must(t, client.Close())
		eventually(t, "only the open connection to "+c.address+" is listed", func() bool {
			list, err := listConnections(c.family, netip.MustParseAddr(c.address))
			must(t, err)
			return len(list) == 1
		})
	}
}

// Package discovery lets a joining host find managers on the local network, by multicast DNS.
// Anybody can answer, so the caller must verify each address against its join token.
package discovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	mdnsPort  = 5353
	maxPacket = 1500 // the kernel drops the rest of a longer one

	queries    = 3 // a packet may be lost
	queryFor   = 500 * time.Millisecond
	maxAnswers = 256

	// readEvery keeps a flood from using the manager's CPU.
	readEvery = time.Millisecond
	// answersPerSecond keeps strangers from using a manager to flood another host.
	answersPerSecond = 20
	listenAgain      = 10 * time.Second
)

var group4, group6 = netip.MustParseAddr("224.0.0.251"), netip.MustParseAddr("ff02::fb")

// Answer tells hosts that ask on the network of address where this manager's API is. It returns nil
// when ctx ends. A node on a loopback address has no network, and does not answer.
func Answer(ctx context.Context, address string, port int, logger *slog.Logger) error {
	ip := parseIP(address)
	if ip.IsLoopback() {
		return nil
	}
	var conns []net.PacketConn
	warned := false
	_ = wait.Retry(ctx, listenAgain, func() (err error) { // fails only when ctx ends
		if conns, err = listen(ip); err != nil && !warned {
			warned = true
			logger.Warn("cannot answer multicast DNS; 'cluster join' needs this node's address", "error", err)
		}
		return err
	})
	limit := rate.NewLimiter(answersPerSecond, answersPerSecond)
	var serving sync.WaitGroup
	for _, conn := range conns {
		serving.Go(func() { serve(ctx, conn, netip.AddrPortFrom(ip, uint16(port)), limit) })
	}
	<-ctx.Done()
	for _, conn := range conns {
		conn.Close()
	}
	serving.Wait()
	return nil
}

// serve answers each query by unicast. It logs nothing, because anybody can send a packet.
func serve(ctx context.Context, conn net.PacketConn, api netip.AddrPort, limit *rate.Limiter) {
	packet := make([]byte, maxPacket)
	for wait.Sleep(ctx, readEvery) == nil {
		n, from, err := conn.ReadFrom(packet)
		if err != nil || !isQuery(packet[:n]) || !limit.Allow() {
			continue
		}
		if answer, err := newAnswer(api); err == nil {
			_, _ = conn.WriteTo(answer, from) // the host asks again
		}
	}
}

// listen returns a socket for each IP version that works on the interface with the address ip.
func listen(ip netip.Addr) (conns []net.PacketConn, err error) {
	link, err := interfaceOf(ip)
	if err != nil {
		return nil, err
	}
	for _, group := range []netip.Addr{group4, group6} {
		conn, groupErr := listenToGroup(link, group)
		if err = errors.Join(err, groupErr); groupErr == nil {
			conns = append(conns, conn)
		}
	}
	if len(conns) == 0 {
		return nil, fmt.Errorf("listen on %s: %w", link.Name, err)
	}
	return conns, nil
}

// listenToGroup returns a socket that gets only what is sent to group on link. No router forwards
// such packets. net.ListenMulticastUDP would also get unicasts, to any address of the host.
func listenToGroup(link *net.Interface, group netip.Addr) (net.PacketConn, error) {
	family := unix.AF_INET6
	if group.Is4() {
		family = unix.AF_INET
	}
	fd, err := unix.Socket(family, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	file := os.NewFile(uintptr(fd), group.String())
	defer file.Close()
	err = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1) // Avahi may have the port too
	if group.Is4() {
		join := &unix.IPMreqn{Multiaddr: group.As4(), Ifindex: int32(link.Index)}
		err = errors.Join(err,
			unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MULTICAST_ALL, 0), // not where others have joined
			unix.Bind(fd, &unix.SockaddrInet4{Addr: group.As4(), Port: mdnsPort}),
			unix.SetsockoptIPMreqn(fd, unix.IPPROTO_IP, unix.IP_ADD_MEMBERSHIP, join))
	} else {
		join := &unix.IPv6Mreq{Multiaddr: group.As16(), Interface: uint32(link.Index)}
		err = errors.Join(err,
			unix.Bind(fd, &unix.SockaddrInet6{Addr: group.As16(), Port: mdnsPort, ZoneId: join.Interface}),
			unix.SetsockoptIPv6Mreq(fd, unix.IPPROTO_IPV6, unix.IPV6_JOIN_GROUP, join))
	}
	if err != nil {
		return nil, err
	}
	return net.FilePacketConn(file)
}

// Find asks the network of own, this host's address, and returns each answer as IP:port. It takes a
// second and a half, and fails if no host answers.
func Find(ctx context.Context, own string) (found []string, err error) {
	ip := parseIP(own)
	if ip.IsLoopback() {
		return nil, errors.New("a loopback address has no network")
	}
	link, err := interfaceOf(ip)
	if err != nil {
		return nil, err
	}
	if found, err = ask(ctx, ip, link); err != nil {
		return nil, fmt.Errorf("send a multicast query on %s: %w", link.Name, err)
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("no host answers multicast DNS (UDP port 5353) on %s", link.Name)
	}
	return found, nil
}

// ask sends the queries from ip, and collects the addresses in the answers.
func ask(ctx context.Context, ip netip.Addr, link *net.Interface) (found []string, err error) {
	query, err := newQuery()
	if err != nil {
		return nil, err
	}
	group := group4 // Linux sends it on the interface of the source address
	if ip.Is6() {
		group = group6.WithZone(link.Name)
	}
	conn, err := net.ListenUDP("udp", &net.UDPAddr{IP: ip.AsSlice(), Zone: group.Zone()})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	packet := make([]byte, maxPacket)
	for i := 0; i < queries && ctx.Err() == nil; i++ {
		if _, err := conn.WriteToUDPAddrPort(query, netip.AddrPortFrom(group, mdnsPort)); err != nil {
			return nil, err
		}
		if err := conn.SetReadDeadline(time.Now().Add(queryFor)); err != nil {
			return nil, err
		}
		for n, err := conn.Read(packet); err == nil; n, err = conn.Read(packet) {
			if a := addressIn(packet[:n]); a != "" && len(found) < maxAnswers && !slices.Contains(found, a) {
				found = append(found, a)
			}
		}
	}
	return found, ctx.Err()
}

// parseIP returns the zero address, which no interface has, for an invalid text.
func parseIP(text string) netip.Addr {
	ip, _ := netip.ParseAddr(text)
	return ip.Unmap()
}

// interfaceOf returns the network interface that has an address.
func interfaceOf(ip netip.Addr) (*net.Interface, error) {
	links, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list the network interfaces: %w", err)
	}
	for _, link := range links {
		addresses, _ := link.Addrs() // an interface may have just gone
		for _, a := range addresses {
			if own, ok := a.(*net.IPNet); ok && own.IP.Equal(ip.AsSlice()) {
				return &link, nil
			}
		}
	}
	return nil, fmt.Errorf("no network interface has the address %s", ip)
}

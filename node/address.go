package node

import (
	"errors"
	"net"
	"syscall"
)

// CheckHasAddress fails unless this host has the IP address, and can use it. It sends nothing, and
// needs no netlink socket, which most of our units may not open.
func CheckHasAddress(ip string) error {
	own := net.ParseIP(ip)
	if own == nil {
		return &net.ParseError{Type: "IP address", Text: ip}
	}
	// With ip_nonlocal_bind, a bind to any address succeeds. For IPv4 the connect then fails.
	const anyPort = 9
	c, err := net.DialUDP("udp", &net.UDPAddr{IP: own}, &net.UDPAddr{IP: own, Port: anyPort})
	if err != nil {
		return err
	}
	return c.Close()
}

// LacksAddress reports whether this host certainly lacks the IP address.
func LacksAddress(ip string) bool {
	err := CheckHasAddress(ip)
	return errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.ENETUNREACH)
}

// Package discovery lets a joining host find managers on the local network, by multicast DNS.
// Anybody can answer, so the caller must verify each address against its join token.
package discovery

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/hashicorp/mdns"
	"github.com/miekg/dns"
	"golang.org/x/time/rate"

	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	service = "_understudy._tcp"

	queries    = 3 // a packet may be lost
	queryFor   = 500 * time.Millisecond
	maxAnswers = 256 // to one query

	// answersPerSecond keeps strangers from using a manager to flood another host.
	answersPerSecond = 20
	listenAgain      = 10 * time.Second
)

// quiet discards the library's log, which has a line for each malformed packet.
var quiet = log.New(io.Discard, "", 0)

// Answer tells hosts that ask on the network of address where this manager's API is. It returns nil
// when ctx ends. A node on a loopback address has no network, and does not answer.
func Answer(ctx context.Context, address string, port int, logger *slog.Logger) error {
	ip := net.ParseIP(address)
	if ip.IsLoopback() {
		return nil
	}
	var server *mdns.Server
	warned := false
	if wait.Retry(ctx, listenAgain, func() error {
		link, err := interfaceOf(ip)
		if err == nil {
			server, err = mdns.NewServer(&mdns.Config{Zone: zone{ip, port, rate.NewLimiter(answersPerSecond, answersPerSecond)}, Iface: link, Logger: quiet})
		}
		if err != nil && !warned {
			warned = true
			logger.Warn("cannot answer multicast DNS; 'cluster join' needs this node's address", "error", err)
		}
		return err
	}) == nil {
		<-ctx.Done()
		_ = server.Shutdown() // never fails
	}
	return nil
}

// zone answers under a new random name each time. A client keeps only the first answer of a name,
// so a stranger who knew the name could hide this manager.
type zone struct {
	ip    net.IP
	port  int
	limit *rate.Limiter
}

// Records implements mdns.Zone.
func (z zone) Records(q dns.Question) []dns.RR {
	if q.Name != service+".local." || !z.limit.Allow() {
		return nil
	}
	name := rand.Text()
	s, err := mdns.NewMDNSService(name, service, "", name+".local.", z.port, []net.IP{z.ip}, []string{"v=1"})
	if err != nil {
		return nil
	}
	return s.Records(q)
}

// Find asks the network of own, this host's address, and returns each answer as IP:port. It takes a
// second and a half, and fails if no host answers.
func Find(ctx context.Context, own string) (found []string, err error) {
	ip := net.ParseIP(own)
	if ip.IsLoopback() {
		return nil, errors.New("a loopback address has no network")
	}
	link, err := interfaceOf(ip)
	if err != nil {
		return nil, err
	}
	for range queries {
		entries := make(chan *mdns.ServiceEntry, maxAnswers)
		if err := mdns.QueryContext(ctx, &mdns.QueryParam{
			Service: service, Timeout: queryFor, Interface: link, Entries: entries, Logger: quiet,
			DisableIPv4: ip.To4() == nil, DisableIPv6: ip.To4() != nil,
		}); err != nil {
			return nil, fmt.Errorf("send a multicast query on %s: %w", link.Name, err)
		}
		close(entries)
		for e := range entries {
			if address := addressOf(e); address != "" && !slices.Contains(found, address) {
				found = append(found, address)
			}
		}
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("no host answers multicast DNS (UDP port 5353) on %s", link.Name)
	}
	return found, nil
}

// addressOf returns the IP:port of an answer, or "" for an announcement of some other service.
func addressOf(e *mdns.ServiceEntry) string {
	ip := e.AddrV4
	if ip == nil && e.AddrV6IPAddr != nil {
		ip = e.AddrV6IPAddr.IP
	}
	if ip == nil || !dns.IsSubDomain(service+".local.", e.Name) {
		return ""
	}
	return net.JoinHostPort(ip.String(), strconv.Itoa(e.Port))
}

// interfaceOf returns the network interface that has an address.
func interfaceOf(ip net.IP) (*net.Interface, error) {
	links, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("list the network interfaces: %w", err)
	}
	for _, link := range links {
		addresses, _ := link.Addrs() // an interface may have just gone
		for _, a := range addresses {
			if own, ok := a.(*net.IPNet); ok && own.IP.Equal(ip) {
				return &link, nil
			}
		}
	}
	return nil, fmt.Errorf("no network interface has the address %s", ip)
}

package monitor

import (
	"cmp"
	"context"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

const (
	// tryEvery is how often the monitor tries what only a failover would use.
	tryEvery = 30 * time.Second
	// tryTimeout limits one such try.
	tryTimeout = 5 * time.Second
)

// watchPorts opens new connections to the other voters until ctx ends. A firewall lets established
// connections continue, so the daemons notice a new rule only when an election needs a new one.
func (v *vitals) watchPorts(ctx context.Context, snapshot func() health.Snapshot) {
	var ports portProbe
	for wait.Sleep(ctx, tryEvery) == nil {
		closed, roundTrips := ports.try(ctx, v.host.Record.Node.Address, portsToTry(snapshot()))
		v.closedPorts.Store(&closed)
		v.roundTrips.Store(&roundTrips)
	}
}

// portsToTry returns the ports that this node needs in a failover, as host:port. It leaves out
// those of a server that is down, which has an alarm of its own.
func portsToTry(s health.Snapshot) (addresses []string) {
	self := s.Node(s.Self)
	for _, n := range s.Nodes {
		if n.Name == s.Self || !n.Online || !n.Kind.Votes() || !self.Kind.Votes() {
			continue
		}
		ports := []int{n.Ports.API}
		if _, down := n.Failing[cluster.SerfHealth]; !down && !s.IsStale() {
			ports = append(ports, config.ConsulServerPort, config.ConsulGossipPort)
		}
		if self.Kind.HasDatabase() && n.Kind.HasDatabase() && n.Report.Role() != cluster.RoleNone {
			ports = append(ports, n.Ports.Postgres)
		}
		for _, port := range ports {
			addresses = append(addresses, net.JoinHostPort(n.Address, strconv.Itoa(port)))
		}
	}
	return addresses
}

// portProbe remembers its last round: the addresses that failed, and each host's round-trip time.
type portProbe struct {
	failed     []string
	roundTrips map[string]time.Duration
}

// try connects from own to each address. It returns those that have failed twice in a row, because
// a server may just be restarting. It also returns each host's shortest round-trip time of this
// round and the last, because a link may just be busy.
func (p *portProbe) try(ctx context.Context, own string, addresses []string) (closed []string, roundTrips map[string]time.Duration) {
	took, errs := make([]time.Duration, len(addresses)), make([]error, len(addresses))
	var all sync.WaitGroup
	for i, address := range addresses {
		all.Go(func() { took[i], errs[i] = handshake(ctx, own, address) })
	}
	all.Wait()
	last := *p
	*p = portProbe{roundTrips: map[string]time.Duration{}}
	roundTrips = map[string]time.Duration{}
	for i, address := range addresses {
		if errs[i] != nil {
			p.failed = append(p.failed, address)
			if slices.Contains(last.failed, address) {
				closed = append(closed, address)
			}
			continue
		}
		host, _, _ := net.SplitHostPort(address)
		p.roundTrips[host] = min(took[i], cmp.Or(p.roundTrips[host], took[i]))
		roundTrips[host] = min(p.roundTrips[host], last.roundTrips[host])
	}
	return closed, roundTrips
}

// handshake opens and closes a connection. It returns the round-trip time as the kernel has
// measured it, which a busy host does not lengthen.
func handshake(ctx context.Context, own, address string) (roundTrip time.Duration, err error) {
	dialer := net.Dialer{Timeout: tryTimeout, LocalAddr: &net.TCPAddr{IP: net.ParseIP(own)}}
	c, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	raw, err := c.(*net.TCPConn).SyscallConn()
	if err != nil {
		return 0, err
	}
	err = raw.Control(func(fd uintptr) {
		if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			roundTrip = time.Duration(info.Rtt) * time.Microsecond
		}
	})
	return roundTrip, err
}

package monitor

import (
	"context"
	"net"
	"slices"
	"strconv"
	"sync"
	"time"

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
		v.closedPorts.Store(new(ports.try(ctx, v.host.Record.Node.Address, portsToTry(snapshot()))))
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

// portProbe remembers the addresses that failed in its last round.
type portProbe struct{ failed []string }

// try connects from own to each address. It returns those that have failed twice in a row, because
// a server may just be restarting.
func (p *portProbe) try(ctx context.Context, own string, addresses []string) (closed []string) {
	dialer := net.Dialer{Timeout: tryTimeout, LocalAddr: &net.TCPAddr{IP: net.ParseIP(own)}}
	failed := slices.Clone(addresses)
	var all sync.WaitGroup
	for i, address := range addresses {
		all.Go(func() {
			if c, err := dialer.DialContext(ctx, "tcp", address); err == nil {
				c.Close()
				failed[i] = ""
			}
		})
	}
	all.Wait()
	for _, address := range failed {
		if address != "" && slices.Contains(p.failed, address) {
			closed = append(closed, address)
		}
	}
	p.failed = failed
	return closed
}

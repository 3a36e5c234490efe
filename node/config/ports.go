package config

import (
	"net/netip"
	"strconv"

	"github.com/understudy-ha/understudy/cluster"
)

// Port is a port on which a member listens.
type Port struct {
	Of     string // as messages name it: "the API"
	Number int
	UDP    bool // UDP as well as TCP
	Local  bool // only on loopback

	listen string // host:port; no host: the node's address
}

// The ports, as messages name them.
const (
	PortPostgres     = "PostgreSQL"
	PortStatus       = "/status"
	PortAPI          = "the API"
	PortDashboard    = "the dashboard"
	PortConsulServer = "Consul's servers"
	PortConsulGossip = "Consul's gossip"
	PortConsulAPI    = "Consul's API"
	PortConsulDNS    = "Consul's DNS"
	PortSyncthing    = "Syncthing"
)

// The fixed ports on which Consul's agents reach each other.
const (
	ConsulServerPort = 8300
	ConsulGossipPort = 8301
)

// Ports returns the ports on which a member listens, not counting those of the application.
func (c Config) Ports() []Port {
	at := func(p Port, number int) Port {
		p.Number, p.listen = number, ":"+strconv.Itoa(number)
		return p
	}
	return []Port{
		at(Port{Of: PortPostgres}, c.Postgres.Port),
		{Of: PortStatus, Number: c.StatusPort(), listen: c.Status.Listen},
		{Of: PortAPI, Number: c.APIPort(), listen: c.API.Listen},
		{Of: PortDashboard, Number: c.DashboardPort(), listen: c.Dashboard.Listen},
		at(Port{Of: PortConsulServer}, ConsulServerPort),
		at(Port{Of: PortConsulGossip, UDP: true}, ConsulGossipPort),
		at(Port{Of: PortConsulAPI, Local: true}, 8500),
		at(Port{Of: PortConsulDNS, Local: true, UDP: true}, 8600),
		at(Port{Of: PortSyncthing}, FileSyncPort),
	}
}

// UsedBy reports whether a kind of member listens on the port.
func (p Port) UsedBy(kind cluster.Kind) bool {
	switch p.Of {
	case PortPostgres:
		return kind.HasDatabase()
	case PortConsulServer:
		return kind.Votes()
	case PortSyncthing:
		return kind.RunsApplication()
	}
	return true
}

// On returns the host:port on which the node with the given address listens. A node with a loopback
// address shares the machine with other nodes, so it uses that address for local ports too.
func (p Port) On(address string) string {
	own, err := netip.ParseAddr(address)
	if p.Local && (err != nil || !own.IsLoopback()) {
		address = "127.0.0.1"
	}
	return ListenOn(address, p.listen)
}

package monitor

import (
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

func TestPortsToTry(t *testing.T) {
	member := func(name string, kind cluster.Kind) health.Node {
		return health.Node{Online: true, Report: cluster.Report{State: cluster.Standby, Streaming: true},
			Node: cluster.Node{Name: name, Address: name, Kind: kind, Ports: cluster.Ports{API: 8009, Postgres: 5432}}}
	}
	const witness = "w:8009 w:8300 w:8301"
	for _, c := range []struct {
		self, want string
		change     func(b *health.Node)
	}{
		{"a", "b:8009 b:8300 b:8301 b:5432 " + witness, func(*health.Node) {}},
		{"a", witness, func(b *health.Node) { b.Online = false }},
		{"a", "b:8009 b:8300 b:8301 " + witness, func(b *health.Node) { b.Report.State = cluster.Rejoining }},
		{"a", "b:8009 b:5432 " + witness, func(b *health.Node) { b.Failing = map[string]string{cluster.SerfHealth: ""} }},
		{"w", "a:8009 a:8300 a:8301 b:8009 b:8300 b:8301", func(*health.Node) {}},
		{"r", "", func(*health.Node) {}},
	} {
		s := health.Snapshot{Self: c.self, Nodes: []health.Node{
			member("a", cluster.Manager), member("b", cluster.Manager), member("r", cluster.Runner), member("w", cluster.Witness)}}
		c.change(&s.Nodes[1])
		if got := strings.Join(portsToTry(s), " "); got != c.want {
			t.Errorf("%s tries %q, want %q", c.self, got, c.want)
		}
	}
}

func TestAPortCountsAsClosedAfterTwoFailures(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	const closed = "127.0.0.1:1"
	var p portProbe
	for round, want := range [][]string{nil, {closed}, {closed}} {
		got, roundTrips := p.try(t.Context(), "127.0.0.1", []string{l.Addr().String(), closed})
		if !slices.Equal(got, want) {
			t.Errorf("round %d: got %v, want %v", round, got, want)
		}
		if d := roundTrips["127.0.0.1"]; (d > 0) != (round > 0) { // that needs two rounds too
			t.Errorf("round %d: the round trip takes %s", round, d)
		}
	}
}

package address

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/mdlayher/arp"
	"github.com/mdlayher/ndp"
	"github.com/mdlayher/packet"
	"golang.org/x/net/icmp"

	"github.com/understudy-ha/understudy/internal/wait"
)

// forgedHost returns an IPv6 host. Call forge to make the client claim that host's address.
func forgedHost(t *testing.T) *host {
	t.Parallel()
	return newNetwork(t, "fd00:%d::%%d/64").addHost("a", 1)
}

// forge sends neighbour advertisements to h until the test ends, each with another MAC address.
func (h *host) forge(hopLimit int) {
	conn, err := icmp.ListenPacket("ip6:ipv6-icmp", "::")
	must(h.t, err)
	must(h.t, conn.IPv6PacketConn().SetHopLimit(hopLimit))
	var running sync.WaitGroup
	running.Go(func() {
		defer conn.Close()
		for i := 0; wait.Sleep(h.t.Context(), time.Millisecond) == nil; i++ {
			mac := &ndp.LinkLayerAddress{Direction: ndp.Target, Addr: net.HardwareAddr{2, 0, 0, 0, byte(i >> 8), byte(i)}}
			m := &ndp.NeighborAdvertisement{TargetAddress: h.address.Addr(), Options: []ndp.Option{mac}}
			message, err := ndp.MarshalMessage(m)
			if err == nil {
				_, err = conn.WriteTo(message, &net.IPAddr{IP: h.own.AsSlice()})
			}
			if err != nil {
				h.t.Error(err)
				return
			}
		}
	})
	h.t.Cleanup(running.Wait)
}

func (h *host) takesAddressAtOnce() {
	c := h.claim(longLease, true)
	eventually(h.t, "the probe ends", func() bool { return c.holds() || c.seesConflict() })
	if r := c.latest.Load(); r.Problem != "" {
		h.t.Error(r.Problem)
	}
}

func TestAnswerThroughARouterIsIgnored(t *testing.T) {
	a := forgedHost(t)
	a.forge(ndp.HopLimit - 1)
	a.takesAddressAtOnce()
}

func TestAnswerOnAnotherInterfaceIsIgnored(t *testing.T) {
	a := forgedHost(t)
	run(t, "ip link add %sx up type veth peer name eth1 netns %d", a.bridge, a.pid)
	run(t, "ip address add fe80::9/64 dev %sx nodad", a.bridge)
	a.ip("link set eth1 up")
	a.ip("address add fe80::1/64 dev eth1 nodad")
	eventually(t, "eth1 is reachable", func() bool {
		return greeting(netip.MustParseAddr("fe80::1%"+a.bridge+"x")) == "a"
	})
	run(t, "ip route add %s via fe80::1 dev %sx", a.own, a.bridge)
	a.forge(ndp.HopLimit)
	a.takesAddressAtOnce()
}

// A host's port may carry tagged VLANs beside the cluster's untagged network.
func TestAnswerFromAnotherVLANIsIgnored(t *testing.T) {
	t.Parallel()
	a := newNetwork(t, "10.0.%d.%%d/24").addHost("a", 1)
	port, err := net.InterfaceByName(a.bridge + a.name)
	must(t, err)
	conn, err := packet.Listen(port, packet.Raw, 0, nil)
	must(t, err)
	everybody, stranger := net.HardwareAddr{255, 255, 255, 255, 255, 255}, net.HardwareAddr{2, 0, 0, 0, 0, 1}
	claim, err := arp.NewPacket(arp.OperationRequest, stranger, a.address.Addr(), everybody, a.address.Addr())
	must(t, err)
	payload, err := claim.MarshalBinary()
	must(t, err)
	const inVLAN20, typeARP = "\x81\x00\x00\x14", "\x08\x06"
	frame := slices.Concat(everybody, stranger, []byte(inVLAN20+typeARP), payload)
	var running sync.WaitGroup
	running.Go(func() {
		defer conn.Close()
		for wait.Sleep(t.Context(), time.Millisecond) == nil {
			if _, err := conn.WriteTo(frame, &packet.Addr{HardwareAddr: everybody}); err != nil {
				t.Error(err)
				return
			}
		}
	})
	t.Cleanup(running.Wait)
	a.takesAddressAtOnce()
}

// Each new text of a problem is an event, and a line in the log.
func TestChangingMACAddressIsOneProblem(t *testing.T) {
	a := forgedHost(t)
	c := a.claim(longLease, true)
	eventually(t, "a holds the address", c.holds)
	a.forge(ndp.HopLimit)
	eventually(t, "a reports the other host", c.seesConflict)
	first := c.latest.Load().Problem
	time.Sleep(announceEvery + 2*holdEvery)
	// A probe may miss the answers on a busy machine.
	if later := c.latest.Load().Problem; later != "" && later != first {
		t.Errorf("the problem changed from %q to %q", first, later)
	}
}

package address

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/cluster"
)

const (
	// announceEvery is how often a held address is probed and announced again. That repairs a lost
	// announcement, and finds a second host with the address when a partition heals.
	announceEvery = time.Second
	// leaveFreeFor is how long a node without a lease leaves an address alone that another host has
	// answered for. The address may be on its way to the next active node.
	leaveFreeFor = 10 * time.Second
	// keepMACFor is how long a lasting conflict names the same host. Each new text is an event, and
	// forged answers can have a new MAC address each.
	keepMACFor = time.Minute
	// maxLifetime is longer than any lease.
	maxLifetime = 5 * time.Minute
)

// Link is the Mover for a network on which a host can take an address by ARP or NDP.
type Link struct {
	Prefix netip.Prefix // the address, with the length of its network

	announced time.Time
	conflict  error     // from the last probe
	inUseAt   time.Time // when a claim without a lease last found another host with the address
	named     error     // the ErrInUse that names the other host; nil if none answers
	namedAt   time.Time
}

// Hold takes the address if the probe finds it free. If another host answers later, a node with a
// lease keeps the address, and a node without one gives it up for leaveFreeFor.
func (l *Link) Hold(ctx context.Context, current func() cluster.AddressClaim) (held bool, problem error) {
	nic, err := findInterface(l.Prefix)
	if err != nil {
		return false, err
	}
	due := !nic.held || time.Since(l.announced) >= announceEvery
	switch {
	case !nic.held:
		l.conflict = l.keepMAC(nic.probe(ctx, current().Overrule...))
	case due:
		l.conflict = l.keepMAC(nic.probe(ctx))
	}
	claim := current() // the probe can take longer than a lease
	if !claim.Lease && errors.Is(l.conflict, ErrInUse) {
		l.inUseAt = time.Now()
	}
	if !claim.Lease && time.Since(l.inUseAt) < leaveFreeFor {
		return false, errors.Join(cmp.Or(l.conflict, ErrInUse), nic.remove())
	}
	if l.conflict != nil && !nic.held {
		return false, l.conflict
	}
	left := time.Until(claim.Until)
	if left <= 0 || ctx.Err() != nil {
		return nic.held, ctx.Err()
	}
	if err := nic.add(left); err != nil {
		return nic.held, err
	}
	if due {
		l.announced = time.Now()
		l.conflict = errors.Join(l.conflict, nic.announce())
	}
	return true, l.conflict
}

// keepMAC returns the result of a probe, or an earlier one of the same conflict.
func (l *Link) keepMAC(result error) error {
	if !errors.Is(result, ErrInUse) {
		l.named = nil
		return result
	}
	if l.named == nil || time.Since(l.namedAt) >= keepMACFor {
		l.named, l.namedAt = result, time.Now()
	}
	return l.named
}

// Release resets the connections to the address, and removes it.
func (l *Link) Release(context.Context) error {
	nic, err := findInterface(l.Prefix)
	return errors.Join(err, nic.remove())
}

// Check returns why this host could not take the address. It changes nothing. With probe, it also
// asks whether another host has the address, which needs CAP_NET_RAW.
func Check(ctx context.Context, address netip.Prefix, probe bool) error {
	nic, err := findInterface(address)
	if err != nil || !probe {
		return err
	}
	if err = nic.probe(ctx); errors.Is(err, ErrInUse) {
		return fmt.Errorf("%w. If a cluster has it, join that cluster instead of starting one", err)
	}
	return err
}

// MAC returns the MAC address with which this host answers for the address, or "" if it cannot.
func MAC(address netip.Prefix) string {
	if !address.IsValid() {
		return ""
	}
	nic, _ := findInterface(address) // a link without a carrier still has its MAC address
	ifi, err := net.InterfaceByIndex(nic.index)
	if err != nil {
		return ""
	}
	return ifi.HardwareAddr.String()
}

// networkInterface is the interface that the address belongs on, as it was just observed.
type networkInterface struct {
	index   int
	address netip.Addr // the cluster's
	own     netip.Addr // this host's, in the same network
	held    bool       // the interface has the cluster's address
}

// findInterface returns the interface that holds the address, or else the first one in its network.
// Despite an error, the result says whether there is an address to remove.
func findInterface(p netip.Prefix) (networkInterface, error) {
	nic := networkInterface{address: p.Addr()}
	list, err := netlink.AddrList(nil, netlink.FAMILY_ALL)
	for errors.Is(err, netlink.ErrDumpInterrupted) {
		list, err = netlink.AddrList(nil, netlink.FAMILY_ALL)
	}
	if err != nil {
		return nic, fmt.Errorf("list this host's addresses: %w", err)
	}
	for _, a := range list {
		if addrOf(a.IP) != nic.address {
			continue
		}
		if !isOurs(a) {
			return nic, fmt.Errorf("%s is part of this host's own network configuration; remove it there, or choose another address", nic.address)
		}
		nic.index, nic.held = a.LinkIndex, true
	}
	list = slices.DeleteFunc(list, func(a netlink.Addr) bool {
		ip, isDuplicate := addrOf(a.IP), a.Flags&unix.IFA_F_DADFAILED != 0 // no socket can use a duplicate
		return ip == nic.address || !p.Contains(ip) || isDuplicate || nic.held && a.LinkIndex != nic.index
	})
	if len(list) == 0 {
		return nic, fmt.Errorf("this host has no interface in the network %s; "+
			"choose an address in one of its networks, or set address_command", p.Masked())
	}
	// An address without that network, such as a /32 on lo, is the last choice. DHCPv6 assigns those.
	own := list[max(0, slices.IndexFunc(list, func(a netlink.Addr) bool { return a.Contains(nic.address.AsSlice()) }))]
	nic.index, nic.own = own.LinkIndex, addrOf(own.IP)
	return nic, nic.checkCarrier()
}

// checkCarrier returns an error if the link is down. The kernel keeps the addresses of such a link.
func (n networkInterface) checkCarrier() error {
	link, err := netlink.LinkByIndex(n.index)
	if err != nil {
		return fmt.Errorf("read the state of the interface with the address %s: %w", n.own, err)
	}
	if a := link.Attrs(); a.RawFlags&unix.IFF_LOWER_UP == 0 {
		return fmt.Errorf("the interface %s has no carrier, so clients cannot reach this host; check its cable and its switch port", a.Name)
	}
	return nil
}

func addrOf(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}

// isOurs reports whether add has made an address. No other is ever changed or removed.
func isOurs(a netlink.Addr) bool {
	ones, bits := a.Mask.Size()
	return ones == bits && a.Flags&unix.IFA_F_PERMANENT == 0 && a.PreferedLft == 0
}

// entry returns the address without a network and without a preferred lifetime. So it brings no
// route, and the kernel never chooses it as the source of this host's own connections.
func (n networkInterface) entry() *netlink.Addr {
	bits := n.address.BitLen()
	a := &netlink.Addr{LinkIndex: n.index, IPNet: &net.IPNet{IP: n.address.AsSlice(), Mask: net.CIDRMask(bits, bits)}}
	if n.address.Is6() {
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE // the kernel's own probe takes a second
	}
	return a
}

// add adds or renews the address. The kernel removes it after a lifetime of whole seconds, in case
// this process freezes or dies.
func (n networkInterface) add(lifetime time.Duration) error {
	a := n.entry()
	a.ValidLft = int(min(lifetime, maxLifetime)/time.Second) + 1
	if err := netlink.AddrReplace(nil, a); err != nil {
		return fmt.Errorf("add the address: %w", err)
	}
	return nil
}

// remove resets the connections first, because a reset can only be sent from a local address.
func (n networkInterface) remove() error {
	if !n.held {
		return nil
	}
	resetErr := resetConnections(n.address)
	if err := netlink.AddrDel(nil, n.entry()); err != nil && !errors.Is(err, unix.EADDRNOTAVAIL) {
		return fmt.Errorf("remove the address: %w", err)
	}
	return resetErr
}

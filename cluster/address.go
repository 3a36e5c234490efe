package cluster

import (
	"fmt"
	"maps"
	"slices"
	"time"
)

// AddressClaim says until when a node may hold the cluster's address. The zero value forbids it.
type AddressClaim struct {
	Until time.Time
	// Lease is false for a node that accepts writes without one. Such a node gives way to any other
	// host that has the address.
	Lease bool
	// Uncontested is true if no other node can have a lease. See View.IsUncontested.
	Uncontested bool
	// Overrule has the MAC addresses whose answers may come from a switch's cache. The node takes
	// the address despite them, unless they announce it too.
	Overrule []string
}

// OverrulesManagers reports whether the active node's claim overrules the other managers, after it
// has waited for the address. It does when every earlier lease has ended.
func (l Lease) OverrulesManagers(waited time.Duration) bool { return l.Left > 0 && waited > l.Longest }

// AddressObservation is what a node knows when it claims the address.
type AddressObservation struct {
	Now        time.Time
	State      State
	LeaseUntil time.Time     // the end of the lease for the current epoch, or zero
	Lifetime   time.Duration // of a lease that has just been renewed
	// Unfenced is true if the primary stays open without a lease: in a minority, or in a pause.
	Unfenced    bool
	Uncontested bool
}

// IsUncontested reports whether a node was elected last, and no other can be without its vote.
func (v View) IsUncontested(name string) bool { return v.Elected.Node == name && len(v.Voters()) <= 2 }

// Claim returns the node's claim. It begins with the lock, so that the address moves while
// PostgreSQL is promoted. A claim without a lease is as short as a lease, and must be renewed too.
func (o AddressObservation) Claim() AddressClaim {
	lease := o.Now.Before(o.LeaseUntil) && (o.State == Promoting || o.State == Active)
	switch {
	case o.Unfenced:
		return AddressClaim{Until: o.Now.Add(o.Lifetime), Lease: lease, Uncontested: o.Uncontested}
	case lease:
		return AddressClaim{Until: o.LeaseUntil, Lease: true}
	}
	return AddressClaim{}
}

// AddressReport is what one node says about the cluster's address.
type AddressReport struct {
	Address string `json:"address"` // from its understudy.yaml; empty if that has none
	Held    bool   `json:"held"`
	Problem string `json:"problem,omitempty"`
	// ByCommand says whether address-keeper runs with an address_command. It is Unknown if that daemon
	// is silent, or has a former version.
	ByCommand Tri `json:"by_command,omitempty"`
}

// Lacks says why clients could not reach this node as they reach the other one, or returns "".
func (r AddressReport) Lacks(other AddressReport) string {
	switch {
	case r.Address == "" && other.Address != "":
		return fmt.Sprintf("its understudy.yaml lacks 'address: %s'", other.Address)
	case r.ByCommand == No && other.ByCommand == Yes:
		return "its address-keeper runs without address_command"
	case other.Held:
		return r.Problem
	}
	return ""
}

// Changes describes how the report of a node differs from an earlier one.
func (r AddressReport) Changes(node string, before AddressReport) (messages []string) {
	switch {
	case r.Held && !before.Held:
		messages = append(messages, fmt.Sprintf("%s holds the address %s", node, r.Address))
	case !r.Held && before.Held:
		messages = append(messages, fmt.Sprintf("%s no longer holds the address %s", node, r.Address))
	}
	switch {
	case r.Problem != "" && r.Problem != before.Problem:
		messages = append(messages, fmt.Sprintf("%s has a problem with the address %s: %s", node, r.Address, r.Problem))
	case r.Problem == "" && before.Problem != "":
		messages = append(messages, fmt.Sprintf("%s no longer has a problem with the address %s", node, r.Address))
	}
	return messages
}

// AddressStatus is the state of the cluster's address on all nodes.
type AddressStatus struct {
	Address  string   `json:"address"`
	HeldBy   []string `json:"held_by"`
	Problems []string `json:"problems"`
}

// SumUpAddress combines the reports of the managers that answer. It returns nil if none of them has
// an address. If they differ, the address of the active node counts.
func SumUpAddress(reports map[string]AddressReport, active string) *AddressStatus {
	names := slices.Sorted(maps.Keys(reports))
	candidates := append([]string{active}, names...)
	i := slices.IndexFunc(candidates, func(name string) bool { return reports[name].Address != "" })
	if i < 0 {
		return nil
	}
	s := &AddressStatus{Address: reports[candidates[i]].Address, HeldBy: []string{}, Problems: []string{}}
	for _, name := range names {
		r := reports[name]
		if r.Held {
			s.HeldBy = append(s.HeldBy, name)
		}
		switch {
		case r.Address != s.Address:
			s.Problems = append(s.Problems, fmt.Sprintf("%s: its understudy.yaml lacks 'address: %s', which %s has", name, s.Address, candidates[i]))
		case r.Problem != "":
			s.Problems = append(s.Problems, name+": "+r.Problem)
		}
	}
	return s
}

package cluster

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// ErrRemoved is a member's answer to a caller that was removed, or whose name another host has now.
var ErrRemoved = errors.New("a voter says that this node was removed")

// CheckRemoval returns an error if the removal of a member could lose acknowledged commits. While
// another node is active, or only waits for standbys, that node has them all. Otherwise the
// remaining managers must be enough for an election without the last active node, which may be
// dead. The result holds until another node is elected.
func (v View) CheckRemoval(name string) error {
	if v.Elected.Node == name {
		return fmt.Errorf("%s is the elected node, and may have commits that no other node has", name)
	}
	_, active := v.Active()
	hasCommits := v.Sync.Active == name || slices.Contains(v.Sync.Members, name)
	rest := slices.DeleteFunc(v.Managers(), func(m string) bool { return m == name || m == v.Sync.Active })
	if !active && !v.Leader.AwaitsStandbys() && hasCommits && !v.Sync.Enough(rest) {
		return fmt.Errorf("no node is active, and %s may have commits that no other node has", name)
	}
	return nil
}

// CheckQuorumWithout returns an error if Consul would have no quorum after the removal of a member.
// Then nobody could remove the voters that are down. strays are Consul's voters that belong to no
// member. They count as down.
func (v View) CheckQuorumWithout(name string, alive, strays []string) error {
	rest := append(slices.DeleteFunc(v.Voters(), func(n string) bool { return n == name }), strays...)
	down := slices.DeleteFunc(slices.Clone(rest), func(n string) bool { return slices.Contains(alive, n) })
	if v.Nodes[name].Kind.Votes() && len(down) > 0 && 2*len(down) >= len(rest) {
		return fmt.Errorf("Consul would lose its quorum without %s; start or remove %s first", name, strings.Join(down, " or "))
	}
	return nil
}

// StrayServers returns those addresses of Consul's servers that belong to no manager or witness. An
// unfinished removal leaves such a server, and it counts toward the quorum. Read the addresses
// before the view, because a host becomes a member before its server starts.
func (v View) StrayServers(addresses []string) []string {
	return slices.DeleteFunc(slices.Clone(addresses), func(address string) bool {
		return slices.ContainsFunc(v.Voters(), func(name string) bool { return v.Nodes[name].Address == address })
	})
}

// WithdrawTime is how long a removed node has to stop its services. It needs Consul until then.
const WithdrawTime = 30 * time.Second

// OverdueRemovals returns the sorted names of the removed nodes whose WithdrawTime is over.
func (v View) OverdueRemovals(now time.Time) (names []string) {
	for name, tombstone := range v.Removed {
		if now.Sub(tombstone.At) >= WithdrawTime {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// StrayRemedy says how to remove one of the StrayServers. Its host may be unable to leave Consul,
// and its vote then counts as down.
func StrayRemedy(address string) string {
	return "First start or remove each member that does not answer, or Consul can lose its quorum. " +
		"If the host at " + address + " runs, run 'understudy cluster teardown --yes' there. " +
		"Then run 'understudy cluster nodes remove " + address + "' on a manager."
}

package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

// Kind says what a member does in the cluster. It never changes.
type Kind string

// The kinds of members.
const (
	Manager Kind = "manager" // has a database and the CA's key, votes, and can be the active node
	Runner  Kind = "runner"  // only runs units and receives files
	Witness Kind = "witness" // only votes
)

// Check returns an error unless k is one of the kinds.
func (k Kind) Check() error {
	if k != Manager && k != Runner && k != Witness {
		return fmt.Errorf("%q is not a kind of member; use manager, runner or witness", k)
	}
	return nil
}

// HasDatabase reports whether the member runs PostgreSQL.
func (k Kind) HasDatabase() bool { return k != Runner && k != Witness }

// Votes reports whether the member runs a Consul server, and so counts towards a majority.
func (k Kind) Votes() bool { return k == Manager || k == Witness }

// RunsApplication reports whether the member has the application's units and files.
func (k Kind) RunsApplication() bool { return k == Manager || k == Runner }

// Managers returns the sorted names of the members that have a database and can be active.
func (v View) Managers() []string { return v.members(func(k Kind) bool { return k == Manager }) }

// Voters returns the sorted names of the managers and witnesses.
func (v View) Voters() []string { return v.members(Kind.Votes) }

// Witnesses returns the sorted names of the witnesses.
func (v View) Witnesses() []string { return v.members(func(k Kind) bool { return k == Witness }) }

// CheckMembers returns an error if a record is one that no admission would have written. Names and
// addresses go into PostgreSQL's configuration, and a witness that was taken over can forge them.
func (v View) CheckMembers() error {
	for name, n := range v.Nodes {
		if n.Name != name {
			return fmt.Errorf("the record of the member %q has the name %q", name, n.Name)
		}
		if err := cmp.Or(CheckName(name), CheckAddress(n.Address), n.Kind.Check()); err != nil {
			return fmt.Errorf("the record of the member %q is invalid: %w", name, err)
		}
	}
	return nil
}

func (v View) members(is func(Kind) bool) []string {
	names := slices.Sorted(maps.Keys(v.Nodes))
	return slices.DeleteFunc(names, func(name string) bool { return !is(v.Nodes[name].Kind) })
}

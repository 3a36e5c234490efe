package cluster

import (
	"fmt"
	"slices"
)

// CheckRemoval returns an error if the removal of a member could lose acknowledged commits. While
// another node is active, that node has them all. Otherwise the remaining managers must be enough
// for an election without the last active node, which may be dead. The result holds until another
// node is elected.
func (v View) CheckRemoval(name string) error {
	if v.Elected.Node == name {
		return fmt.Errorf("%s is the elected node, and may have commits that no other node has", name)
	}
	_, active := v.Active()
	hasCommits := v.Sync.Active == name || slices.Contains(v.Sync.Members, name)
	rest := slices.DeleteFunc(v.Managers(), func(m string) bool { return m == name || m == v.Sync.Active })
	if !active && hasCommits && !v.Sync.Enough(rest) {
		return fmt.Errorf("no node is active, and %s may have commits that no other node has", name)
	}
	return nil
}

// Package accounts translates between this host's user and group numbers, and the names that all
// hosts share.
package accounts

import (
	"os/user"
	"strconv"

	"github.com/understudy-ha/understudy/cluster"
)

// ByNumber returns an owner with the names that this host knows.
func ByNumber(uid, gid int) *cluster.FileOwner {
	owner := &cluster.FileOwner{UID: uid, GID: gid}
	if u, err := user.LookupId(strconv.Itoa(uid)); err == nil {
		owner.User = u.Username
	}
	if g, err := user.LookupGroupId(strconv.Itoa(gid)); err == nil {
		owner.Group = g.Name
	}
	return owner
}

// Resolve returns this host's numbers for an owner. For an unknown name it keeps the number.
func Resolve(owner cluster.FileOwner) (uid, gid int) {
	found := Lookup(owner)
	return found.UID, found.GID
}

// Numbers are the numbers that this host uses for an owner.
type Numbers struct {
	UID, GID int
	// The owner has a name that this host does not know, so the number is that of another host.
	UnknownUser, UnknownGroup bool
}

// Lookup is Resolve that also says which names are unknown.
func Lookup(owner cluster.FileOwner) Numbers {
	n := Numbers{owner.UID, owner.GID, owner.User != "", owner.Group != ""}
	if u, err := user.Lookup(owner.User); err == nil {
		n.UID, _ = strconv.Atoi(u.Uid) // always a number on Linux
		n.UnknownUser = false
	}
	if g, err := user.LookupGroup(owner.Group); err == nil {
		n.GID, _ = strconv.Atoi(g.Gid)
		n.UnknownGroup = false
	}
	return n
}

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
	uid, gid = owner.UID, owner.GID
	if u, err := user.Lookup(owner.User); err == nil {
		uid, _ = strconv.Atoi(u.Uid) // always a number on Linux
	}
	if g, err := user.LookupGroup(owner.Group); err == nil {
		gid, _ = strconv.Atoi(g.Gid)
	}
	return uid, gid
}

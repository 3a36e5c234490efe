package configsync

import (
	"fmt"
	"os/user"
	"strconv"

	"github.com/understudy-ha/understudy/cluster"
)

// accounts translates between this host's IDs and the names of its users and groups. It caches the
// names, so it must not outlive a round.
type accounts struct {
	admin         uint32 // owns the node's root directory: root, or the user of dev mode
	users, groups map[uint32]string
}

func newAccounts(admin uint32) *accounts {
	return &accounts{admin, map[uint32]string{}, map[uint32]string{}}
}

func (a *accounts) isRoot(name string) bool { return name == a.user(a.admin) }

// user returns the name of a user. For an unknown ID it returns a name that ids refuses.
func (a *accounts) user(id uint32) string {
	if a.users[id] == "" {
		a.users[id] = fmt.Sprint("#", id)
		if u, err := user.LookupId(fmt.Sprint(id)); err == nil {
			a.users[id] = u.Username
		}
	}
	return a.users[id]
}

// group is like user.
func (a *accounts) group(id uint32) string {
	if a.groups[id] == "" {
		a.groups[id] = fmt.Sprint("#", id)
		if g, err := user.LookupGroupId(fmt.Sprint(id)); err == nil {
			a.groups[id] = g.Name
		}
	}
	return a.groups[id]
}

// ids returns this host's IDs of the file's owner and group.
func ids(f cluster.ConfigFile) (uid, gid int, err error) {
	u, err := user.Lookup(f.Owner)
	if err != nil {
		return 0, 0, fmt.Errorf("this host has no user %s; create it", f.Owner)
	}
	g, err := user.LookupGroup(f.Group)
	if err != nil {
		return 0, 0, fmt.Errorf("this host has no group %s; create it", f.Group)
	}
	if uid, err = strconv.Atoi(u.Uid); err == nil {
		gid, err = strconv.Atoi(g.Gid)
	}
	return uid, gid, err
}

package filesync

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/accounts"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/logs"
)

// owners caches the results of package accounts. It is safe for concurrent use.
type owners struct {
	enabled bool

	mu          sync.Mutex
	findNames   func(uid, gid int) *cluster.FileOwner
	findNumbers func(cluster.FileOwner) accounts.Numbers

	expires time.Time // of both caches: an operator may add a user at any time
	names   map[[2]int]*cluster.FileOwner
	numbers map[cluster.FileOwner]accounts.Numbers
}

func newOwners(enabled bool) *owners {
	return &owners{enabled: enabled, findNames: accounts.ByNumber, findNumbers: accounts.Lookup}
}

func (o *owners) lock() {
	o.mu.Lock()
	if now := time.Now(); now.After(o.expires) {
		o.expires = now.Add(10 * time.Second)
		o.names, o.numbers = map[[2]int]*cluster.FileOwner{}, map[cluster.FileOwner]accounts.Numbers{}
	}
}

// byNumber returns nil if owners are not replicated.
func (o *owners) byNumber(uid, gid int) *cluster.FileOwner {
	if !o.enabled {
		return nil
	}
	o.lock()
	defer o.mu.Unlock()
	owner, ok := o.names[[2]int{uid, gid}]
	if !ok {
		owner = o.findNames(uid, gid)
		o.names[[2]int{uid, gid}] = owner
	}
	return owner
}

// resolve returns -1 twice if the owner is not replicated.
func (o *owners) resolve(owner *cluster.FileOwner) localOwner {
	if !o.enabled || owner == nil {
		return localOwner{uid: -1, gid: -1}
	}
	o.lock()
	defer o.mu.Unlock()
	ids, ok := o.numbers[*owner]
	if !ok {
		ids = o.findNumbers(*owner)
		o.numbers[*owner] = ids
	}
	return localOwner{ids.UID, ids.GID, replica.UnknownNames{User: ids.UnknownUser, Group: ids.UnknownGroup}}
}

// localOwner is what this host makes of an owner.
type localOwner struct {
	uid, gid int
	unknown  replica.UnknownNames
}

// forget empties the caches.
func (o *owners) forget() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.expires = time.Time{}
}

// onDisk returns the owner of a file whose last known owner is old. The user and the group each
// stay as in old while the file has their number. For a name that was unknown, that is also the
// number which the file got instead, whoever has that number on this host. Otherwise an account
// that was renamed gets its new name.
func (o *owners) onDisk(file tree.Meta, old *cluster.FileOwner, was replica.UnknownNames) (*cluster.FileOwner, replica.UnknownNames) {
	if !o.enabled || old == nil {
		return o.byNumber(file.UID, file.GID), replica.UnknownNames{}
	}
	local := o.resolve(old)
	unknown := replica.UnknownNames{User: was.User && file.UID == old.UID, Group: was.Group && file.GID == old.GID}
	found := old
	if file.UID != local.uid || file.GID != local.gid || local.unknown.Any() {
		found = o.byNumber(file.UID, file.GID)
	}
	sameUser := unknown.User || file.UID == local.uid && (!local.unknown.User || found.User == "")
	sameGroup := unknown.Group || file.GID == local.gid && (!local.unknown.Group || found.Group == "")
	mixed := *found
	if sameUser {
		mixed.User, mixed.UID = old.User, old.UID
	}
	if sameGroup {
		mixed.Group, mixed.GID = old.Group, old.GID
	}
	switch mixed { // many entries share one owner
	case *old:
		return old, unknown
	case *found:
		return found, unknown
	}
	return new(mixed), unknown
}

// repairOwners gives files their owners, if this host has learned the names since the files came.
func (s *session) repairOwners() error {
	for batch := range slices.Chunk(s.repairable(), batchFiles) {
		var jobs []*job
		for _, e := range batch {
			jobs = append(jobs, &job{Step: replica.Step{Old: e, New: new(*e)}, session: s, repairsOwner: true})
		}
		if err := cmp.Or(s.ctx.Err(), (&puller{session: s}).carryOut(jobs)); err != nil {
			return err
		}
		if i := slices.IndexFunc(jobs, func(j *job) bool { return j.err != nil }); i >= 0 {
			s.engine.opts.Logger.Warn("cannot repair an owner; the next full scan tries again", "file", s.fullName(jobs[i].New.Name), "error", jobs[i].err)
		}
	}
	return nil
}

// repairable returns the entries whose owner has a name that was unknown, and is known now.
func (s *session) repairable() (entries []*replica.Entry) {
	var owners []replica.UnknownOwner
	s.with(func(r *replica.Replica) { owners = r.UnknownOwners() })
	s.engine.owners.forget()
	owners = slices.DeleteFunc(owners, func(o replica.UnknownOwner) bool {
		now := s.engine.owners.resolve(&o.Owner).unknown
		return (now.User || !o.Unknown.User) && (now.Group || !o.Unknown.Group)
	})
	if len(owners) == 0 {
		return nil
	}
	s.with(func(r *replica.Replica) {
		for e := range r.All() {
			if owner, found := e.UnknownOwner(); found && slices.Contains(owners, owner) {
				entries = append(entries, e)
			}
		}
	})
	return entries
}

// unknownOwnersCondition asks the operator to create the unknown users and groups.
func unknownOwnersCondition(node string, owners []replica.UnknownOwner) condition {
	const most = 5
	missing := map[string]bool{}
	for _, o := range owners {
		if o.Unknown.User {
			missing[fmt.Sprintf("the user %.100q", o.Owner.User)] = true
		}
		if o.Unknown.Group {
			missing[fmt.Sprintf("the group %.100q", o.Owner.Group)] = true
		}
	}
	names := logs.CutList(slices.Sorted(maps.Keys(missing)), most)
	return condition{key: "unknown owners", message: fmt.Sprintf(
		"some files on %s have only a number as their owner; create %s on %[1]s, and the next full scan repairs them", node, strings.Join(names, ", "))}
}

// ownerPool lets many entries share the memory of one owner.
type ownerPool map[cluster.FileOwner]*cluster.FileOwner

func (p ownerPool) share(owner *cluster.FileOwner) *cluster.FileOwner {
	if owner == nil {
		return nil
	}
	if p[*owner] == nil {
		p[*owner] = owner
	}
	return p[*owner]
}

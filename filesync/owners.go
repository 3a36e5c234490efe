package filesync

import (
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/accounts"
)

// owners caches the results of package accounts. It is safe for concurrent use.
type owners struct {
	enabled bool

	mu      sync.Mutex
	expires time.Time // of both caches: an operator may add a user at any time
	names   map[[2]int]*cluster.FileOwner
	numbers map[cluster.FileOwner][2]int
}

func (o *owners) lock() {
	o.mu.Lock()
	if now := time.Now(); now.After(o.expires) {
		o.expires = now.Add(10 * time.Second)
		o.names, o.numbers = map[[2]int]*cluster.FileOwner{}, map[cluster.FileOwner][2]int{}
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
		owner = accounts.ByNumber(uid, gid)
		o.names[[2]int{uid, gid}] = owner
	}
	return owner
}

// resolve returns -1 twice if the owner is not replicated.
func (o *owners) resolve(owner *cluster.FileOwner) (uid, gid int) {
	if !o.enabled || owner == nil {
		return -1, -1
	}
	o.lock()
	defer o.mu.Unlock()
	ids, ok := o.numbers[*owner]
	if !ok {
		ids[0], ids[1] = accounts.Resolve(*owner)
		o.numbers[*owner] = ids
	}
	return ids[0], ids[1]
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

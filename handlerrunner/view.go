package handlerrunner

import (
	"errors"
	"io/fs"
	"reflect"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/statefile"
)

// watchStatus is the latest view from Consul, and how far it can be trusted.
type watchStatus struct {
	cluster.View
	Fresh         cluster.Tri // the last read of Consul succeeded
	Restored      bool        // Consul's state is older than View, and is ignored
	UnreachableAt time.Time   // when Consul was last unreachable
	ChangedAt     time.Time   // when the epoch last changed, or the lock was taken or freed
}

// viewCache keeps the latest view of the cluster. The view may lag behind Consul by any time.
// Code that also needs the node's state reads the view first, so that it never combines a newer
// view with an older state.
type viewCache struct {
	*Options

	mu     sync.Mutex
	latest watchStatus
}

// loadViewCache begins with the view that the last run has saved.
func loadViewCache(o *Options) *viewCache {
	v, err := statefile.Read[cluster.View](o.ViewFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		o.Log.Warn("the last view of the cluster cannot be read", "error", err)
	}
	v.Leader = cluster.Leader{} // only Consul knows who holds the lock now
	return &viewCache{Options: o, latest: watchStatus{View: v}}
}

func (c *viewCache) get() cluster.View { return c.status().View }

func (c *viewCache) status() watchStatus {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.latest
}

// set takes a view from the watch; ok is false if Consul could not be read. It returns the cached
// view before and after the change. Only the watch calls it.
func (c *viewCache) set(v cluster.View, ok bool) (before, after cluster.View) {
	s := c.status()
	before = s.View
	// A removed node may read its tombstone, but no epoch.
	if _, removed := v.Removed[c.Node]; ok && (!removed || v.Elected.Epoch > 0) {
		err := v.CheckNotOlder(before)
		if s.Restored = err != nil; s.Restored {
			c.Log.Error("ignoring the state in Consul", "error", err)
			ok = false
		}
	}
	if ok {
		if s.ChangedAt.IsZero() || v.Elected.Epoch != before.Elected.Epoch || v.Leader.Held != before.Leader.Held {
			s.ChangedAt = time.Now()
		}
		s.View = v
	}
	if !ok || s.Fresh == cluster.No {
		s.UnreachableAt = time.Now()
	}
	if fresh := cluster.TriOf(ok); fresh != s.Fresh {
		s.Fresh = fresh
		c.Log.Info("Consul", "reachable", ok)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest = s
	return before, s.View
}

// save writes the view to disk if it differs in something that a start without Consul needs.
func (c *viewCache) save(before, v cluster.View) {
	if reflect.DeepEqual(before.Nodes, v.Nodes) && reflect.DeepEqual(before.Info, v.Info) &&
		before.ElectedIndex == v.ElectedIndex && before.SyncIndex == v.SyncIndex &&
		len(before.Removed) == len(v.Removed) {
		return
	}
	if err := statefile.Write(c.ViewFile, v); err != nil {
		c.Log.Warn("cannot save the view of the cluster", "error", err)
	}
}

// reachableFor reports whether Consul has been reachable for longer than d.
func (c *viewCache) reachableFor(d time.Duration) bool {
	s := c.status()
	return s.Fresh == cluster.Yes && time.Since(s.UnreachableAt) > d
}

// stretch applies this node's check_ttl_multiplier.
func (c *viewCache) stretch(d time.Duration) time.Duration {
	return c.get().Options(c.Node).Stretch(d)
}

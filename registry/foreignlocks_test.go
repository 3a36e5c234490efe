package registry_test

import (
	"testing"

	"github.com/hashicorp/consul/api"
)

// A witness locks keys with a session that deletes them when it ends. Only the leader key, whose
// lock may be the active node's, stays locked.
func testForeignLocks(t *testing.T, f *fixture) {
	session, _, err := f.raw.Session().CreateNoChecks(&api.SessionEntry{Behavior: api.SessionBehaviorDelete, LockDelay: 1}, nil)
	must(t, err)
	stays := map[string]bool{"understudy/cluster": true, "understudy/sync": true, "understudy-users": true, "understudy/leader": false}
	for key := range stays {
		_, _, err := f.raw.KV().Acquire(&api.KVPair{Key: key, Value: []byte(key), Flags: 7, Session: session}, nil)
		must(t, err)
	}
	must(t, f.Store.ReleaseForeignLocks(t.Context()))
	_, err = f.raw.Session().Destroy(session, nil)
	must(t, err)
	for key, want := range stays {
		p, _, err := f.raw.KV().Get(key, nil)
		must(t, err)
		if got := p != nil && string(p.Value) == key && p.Flags == 7; got != want {
			t.Errorf("%s has outlasted the session: %v, want %v", key, got, want)
		}
	}
}

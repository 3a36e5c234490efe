package registry

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/consul/api"
)

// ReleaseForeignLocks releases the locks on all our keys but the leader key, and keeps their
// values. It needs an operator's token. It is idempotent.
//
// A witness can lock a key with a session that deletes its keys when it ends. Such a lock outlasts
// the witness and every write. If the session belongs to the active node, the keys go when that
// node dies.
func (c *Store) ReleaseForeignLocks(ctx context.Context) error {
	var failures []error
	for range casAttempts {
		pairs, err := c.list(ctx, "understudy")
		if err != nil {
			return err
		}
		failures = nil
		for _, p := range slices.DeleteFunc(pairs, func(p *api.KVPair) bool { return p.Session == "" || p.Key == keyLeader }) {
			failures = append(failures, c.transact(ctx, fmt.Sprintf("release the lock on %.60q", p.Key),
				unchangedSince(p.Key, p.ModifyIndex),
				&api.KVTxnOp{Verb: api.KVUnlock, Key: p.Key, Value: p.Value, Flags: p.Flags, Session: p.Session}))
		}
		if _, _, refused := refusal(errors.Join(failures...)); !refused {
			break
		}
	}
	return errors.Join(failures...)
}

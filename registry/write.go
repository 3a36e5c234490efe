package registry

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// Errors of writes.
var (
	// ErrClusterExists means that the store holds another cluster.
	ErrClusterExists = errors.New("Consul already holds a cluster")
	// ErrNoCluster means that the store holds no cluster.
	ErrNoCluster = errors.New("Consul holds no cluster")
	// ErrNameTaken means that another member has this name.
	ErrNameTaken = errors.New("a member of this name exists")
	// ErrUnknownNode means that no member has this name.
	ErrUnknownNode = errors.New("no member of this name")
	// ErrOldEpoch means that the epoch is not greater than the stored one.
	ErrOldEpoch = errors.New("epoch is not greater than the current one")
	// ErrSuperseded means that the node or epoch of a write is no longer the elected one.
	ErrSuperseded = errors.New("superseded by a later decision")
)

// CreateCluster writes the identity of a new cluster into an empty store. It is idempotent for the
// same ID. If the store holds another cluster, the error wraps ErrClusterExists.
func (c *Store) CreateCluster(ctx context.Context, info cluster.Info) error {
	ok, err := c.cas(ctx, keyCluster, encode(info), 0)
	if err != nil || ok {
		return err
	}
	there, err := c.info(ctx)
	switch {
	case err != nil:
		return err
	case there.ID != info.ID:
		return fmt.Errorf("create cluster: %w: %s", ErrClusterExists, there.ID)
	}
	return nil
}

func (c *Store) info(ctx context.Context) (cluster.Info, error) {
	var info cluster.Info
	pair, err := c.get(ctx, keyCluster)
	if err != nil {
		return info, err
	}
	if pair == nil {
		return info, ErrNoCluster
	}
	return info, decode(pair, &info)
}

// SetOptions merges change into the cluster's options with cluster.Options.With, and returns the
// old and the new options. The caller must validate them with cluster.CheckOptions.
func (c *Store) SetOptions(ctx context.Context, change cluster.Options) (before, after cluster.Options, err error) {
	err = c.modifyInfo(ctx, func(info *cluster.Info) {
		before = info.Options
		info.Options = before.With(change)
		after = info.Options
	})
	return before, after, err
}

// SetPostgres is SetOptions for PostgreSQL's settings.
func (c *Store) SetPostgres(ctx context.Context, change cluster.PostgresSettings) error {
	return c.modifyInfo(ctx, func(info *cluster.Info) { info.Postgres = info.Postgres.With(change) })
}

// SetPause pauses the cluster, or resumes it if p is nil. It reports whether that changed anything.
// An existing pause is not overwritten.
func (c *Store) SetPause(ctx context.Context, p *cluster.Pause) (changed bool, err error) {
	err = c.modifyInfo(ctx, func(info *cluster.Info) {
		if changed = (info.Paused == nil) != (p == nil); changed {
			info.Paused = p
		}
	})
	return changed, err
}

// UpdateMaintenance replaces the maintenance with the result of change, which may be called more
// than once.
func (c *Store) UpdateMaintenance(ctx context.Context, change func(*cluster.Maintenance) *cluster.Maintenance) error {
	return c.modifyInfo(ctx, func(info *cluster.Info) { info.Maintenance = change(info.Maintenance) })
}

// UpdateRestore replaces the restore with the result of change, which may be called more than once.
// It also raises Info.Restored to restored. After an error of change, nothing changes.
func (c *Store) UpdateRestore(ctx context.Context, restored wal.Timeline, change func(*cluster.Restore) (*cluster.Restore, error)) error {
	_, err := modifyJSON(ctx, c.conn, keyCluster, func(info *cluster.Info) (err error) {
		if info.ID == "" {
			return ErrNoCluster
		}
		info.Restored = max(info.Restored, restored)
		info.Restore, err = change(info.Restore)
		return err
	})
	return err
}

func (c *Store) modifyInfo(ctx context.Context, f func(*cluster.Info)) error {
	return c.modify(ctx, keyCluster, func(old *api.KVPair) ([]byte, error) {
		if old == nil {
			return nil, ErrNoCluster
		}
		var info cluster.Info
		if err := decode(old, &info); err != nil {
			return nil, err
		}
		f(&info)
		return encode(info), nil
	})
}

// AddNode adds n as a member and deletes any tombstone of its name, in one transaction. If the name
// exists with another address or key, the error wraps ErrNameTaken. Otherwise the entry is this
// node's earlier attempt, and is replaced.
func (c *Store) AddNode(ctx context.Context, n cluster.Node) error {
	doing := "add node " + n.Name
	for range casAttempts {
		old, err := c.get(ctx, keyNodes+n.Name)
		if err != nil {
			return err
		}
		var index uint64
		if old != nil {
			var there cluster.Node
			if err := decode(old, &there); err != nil {
				return err
			}
			if there.Address != n.Address || there.Key != n.Key {
				return fmt.Errorf("%s: %w, at %s", doing, ErrNameTaken, there.Address)
			}
			index = old.ModifyIndex
		}
		err = c.transact(ctx, doing,
			&api.KVTxnOp{Verb: api.KVGet, Key: keyCluster},
			&api.KVTxnOp{Verb: api.KVCAS, Key: keyNodes + n.Name, Value: encode(n), Index: index},
			&api.KVTxnOp{Verb: api.KVDelete, Key: keyRemoved + n.Name})
		op, _, refused := refusal(err)
		switch {
		case !refused:
			return err
		case op == 0:
			return fmt.Errorf("%s: %w", doing, ErrNoCluster)
		}
	}
	return fmt.Errorf("%s: %w", doing, ErrConflict)
}

// UpdateNode edits a member's entry by compare-and-set, so change may run several times. An error
// from change aborts the update and is returned. The name cannot be changed.
func (c *Store) UpdateNode(ctx context.Context, name string, change func(*cluster.Node) error) error {
	return c.modify(ctx, keyNodes+name, func(old *api.KVPair) ([]byte, error) {
		if old == nil {
			return nil, fmt.Errorf("update node %s: %w", name, ErrUnknownNode)
		}
		var n cluster.Node
		if err := decode(old, &n); err != nil {
			return nil, err
		}
		if err := change(&n); err != nil {
			return nil, err
		}
		n.Name = name
		return encode(n), nil
	})
}

// RemoveNode revokes the join tokens that a member used, and then replaces it with a tombstone in
// one transaction. In the other order, a repeated join could delete the tombstone. RemoveNode is
// idempotent. For an unknown name the error wraps ErrUnknownNode.
func (c *Store) RemoveNode(ctx context.Context, name, by string) error {
	return c.RemoveNodeIf(ctx, name, by, nil)
}

// RemoveNodeIf is RemoveNode, unless check returns an error for the current view. If a node is
// elected or a voter is removed before the tombstone is written, check runs again. A nil check
// allows every removal.
func (c *Store) RemoveNodeIf(ctx context.Context, name, by string, check func(cluster.View) error) error {
	doing := "remove node " + name
	tomb := encode(cluster.Tombstone{Node: name, By: by, At: time.Now().UTC()})
	for range casAttempts {
		old, err := c.get(ctx, keyNodes+name)
		if err != nil {
			return err
		}
		if old == nil {
			gone, err := c.get(ctx, keyRemoved+name)
			if err != nil {
				return err
			}
			if gone == nil {
				return fmt.Errorf("%s: %w", doing, ErrUnknownNode)
			}
			return nil
		}
		conditions, err := c.checkView(ctx, check)
		if err != nil {
			return err
		}
		if err := c.tokens.revokeUsedBy(ctx, name); err != nil {
			return err
		}
		err = c.transact(ctx, doing, append(conditions,
			&api.KVTxnOp{Verb: api.KVDeleteCAS, Key: keyNodes + name, Index: old.ModifyIndex},
			&api.KVTxnOp{Verb: api.KVSet, Key: keyRemoved + name, Value: tomb})...)
		if _, _, refused := refusal(err); !refused {
			return err
		}
	}
	return fmt.Errorf("%s: %w", doing, ErrConflict)
}

// checkView runs check on the current view. It returns the operations that make a transaction fail
// if a node was elected since, or a voter was removed.
func (c *Store) checkView(ctx context.Context, check func(cluster.View) error) ([]*api.KVTxnOp, error) {
	if check == nil {
		return nil, nil
	}
	view, err := c.View(ctx)
	if err != nil {
		return nil, err
	}
	conditions := []*api.KVTxnOp{unchangedSince(keyElected, view.ElectedIndex)}
	for _, voter := range view.Voters() {
		conditions = append(conditions, &api.KVTxnOp{Verb: api.KVGet, Key: keyNodes + voter})
	}
	return conditions, check(view)
}

// unchangedSince makes a transaction fail unless key is at index, which is 0 for a missing key.
func unchangedSince(key string, index uint64) *api.KVTxnOp {
	if index == 0 {
		return &api.KVTxnOp{Verb: api.KVCheckNotExists, Key: key}
	}
	return &api.KVTxnOp{Verb: api.KVCheckIndex, Key: key, Index: index}
}

// SetElected writes the elected node, provided that the "elected" key and the leader key are
// unchanged since seen. Otherwise it returns false, so an overtaken election cannot succeed,
// however late it finishes. The error wraps ErrOldEpoch unless the epoch is greater than the stored
// one.
func (c *Store) SetElected(ctx context.Context, seen cluster.View, a cluster.Assignment) (ok bool, err error) {
	old, err := c.get(ctx, keyElected)
	if err != nil {
		return false, err
	}
	if old != nil {
		var there cluster.Assignment
		if err := decode(old, &there); err != nil {
			return false, err
		}
		switch {
		case old.ModifyIndex != seen.ElectedIndex:
			return false, nil
		case a.Epoch <= there.Epoch:
			return false, fmt.Errorf("assign epoch %d to %s: %w, which is %d", a.Epoch, a.Node, ErrOldEpoch, there.Epoch)
		}
	}
	if a.Epoch == 0 {
		return false, fmt.Errorf("assign epoch 0 to %s: %w", a.Node, ErrOldEpoch)
	}
	err = c.transact(ctx, "write the elected node", unchangedSince(keyLeader, seen.LeaderIndex),
		&api.KVTxnOp{Verb: api.KVCAS, Key: keyElected, Value: encode(a), Index: seen.ElectedIndex})
	if _, _, refused := refusal(err); refused {
		return false, nil
	}
	return err == nil, err
}

// SetSync publishes the sync set if the key is still at index (0 if it does not exist), and returns
// false otherwise. The index advances even if the set is unchanged.
//
// The session must hold the leader lock, or the error wraps cluster.ErrSessionGone. So a node that
// has seen the lock free has also seen the final sync set.
func (c *Store) SetSync(ctx context.Context, session string, index uint64, s cluster.SyncSet) (ok bool, err error) {
	err = c.transact(ctx, "publish the sync set",
		&api.KVTxnOp{Verb: api.KVCheckSession, Key: keyLeader, Session: session},
		// Consul skips a write that changes nothing, so the flags differ each time.
		&api.KVTxnOp{Verb: api.KVCAS, Key: keySync, Value: encode(s), Index: index, Flags: index})
	op, _, refused := refusal(err)
	switch {
	case !refused:
		return err == nil, err
	case op == 0:
		return false, fmt.Errorf("publish the sync set: %w", cluster.ErrSessionGone)
	}
	return false, nil
}

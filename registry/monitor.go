package registry

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/history"
)

// Monitor stores what the monitors share: alerts, the archive of changes, and users.
type Monitor struct{ *conn }

const (
	keyAlerts     = "understudy-alerts"
	keyUsers      = "understudy-users"
	prefixChanges = "understudy-changes/"

	// KeepChanges is how long the archive keeps a change of the active node.
	KeepChanges = 90 * 24 * time.Hour
	maxChanges  = 500
)

// UpdateLedger changes the cluster's ledger of alerts. change may be called more than once.
func (c *Monitor) UpdateLedger(ctx context.Context, change func(*alert.Ledger)) (alert.Ledger, error) {
	return modifyJSON(ctx, c.conn, keyAlerts, func(l *alert.Ledger) error { change(l); return nil })
}

// Users returns the users by name.
func (c *Monitor) Users(ctx context.Context) (map[string]cluster.User, error) {
	return modifyJSON(ctx, c.conn, keyUsers, func(*map[string]cluster.User) error { return nil })
}

// UpdateUsers changes the users. change may be called more than once.
func (c *Monitor) UpdateUsers(ctx context.Context, change func(map[string]cluster.User) error) error {
	_, err := modifyJSON(ctx, c.conn, keyUsers, func(users *map[string]cluster.User) error {
		if *users == nil {
			*users = map[string]cluster.User{}
		}
		return change(*users)
	})
	return err
}

func changeKey(epoch cluster.Epoch) string { return fmt.Sprintf("%s%020d", prefixChanges, epoch) }

// Changes returns the archived changes of the active node, oldest first. The archive outlasts the
// events that they were made from.
func (c *Monitor) Changes(ctx context.Context) ([]history.Change, error) {
	pairs, err := c.list(ctx, prefixChanges)
	slices.SortFunc(pairs, func(a, b *api.KVPair) int { return strings.Compare(a.Key, b.Key) })
	var changes []history.Change
	for _, p := range pairs {
		if change := (history.Change{}); decode(p, &change) == nil {
			changes = append(changes, change)
		}
	}
	return changes, err
}

// Archive stores a change, and deletes those of archived that are too old or too many.
func (c *Monitor) Archive(ctx context.Context, change history.Change, archived []history.Change) error {
	const maxOps = 64 // in one transaction
	ops := []*api.KVTxnOp{{Verb: api.KVSet, Key: changeKey(change.Epoch), Value: encode(change)}}
	for i, old := range archived {
		if len(ops) < maxOps && old.Epoch != change.Epoch && (i <= len(archived)-maxChanges || change.Began().Sub(old.Began()) > KeepChanges) {
			ops = append(ops, &api.KVTxnOp{Verb: api.KVDelete, Key: changeKey(old.Epoch)})
		}
	}
	return c.transact(ctx, "archive a change", ops...)
}

package registry

import (
	"context"

	"github.com/understudy-ha/understudy/cluster/backups"
)

// Backups stores what the managers share about backups.
type Backups struct{ *conn }

const keyBackups = "understudy-backups"

// Get returns the state of the backups.
func (c *Backups) Get(ctx context.Context) (backups.State, error) {
	return c.Update(ctx, func(*backups.State) {})
}

// Update changes the state, and returns it. change may be called more than once.
func (c *Backups) Update(ctx context.Context, change func(*backups.State)) (backups.State, error) {
	return modifyJSON(ctx, c.conn, keyBackups, func(s *backups.State) error { change(s); return nil })
}

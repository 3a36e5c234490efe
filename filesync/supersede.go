package filesync

import (
	"context"
	"fmt"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// Supersede gives every file of the active node a new version, without changing it. A restore calls
// it before it replaces files. A change that another node has not sent yet is then a conflict,
// which that node loses. Supersede waits for the first scan, but for no other node.
func (e *Engine) Supersede(ctx context.Context) error {
	for _, f := range e.folders {
		if _, err := f.waitForSession(ctx, func(*replica.Replica) bool { return true }); err != nil {
			return fmt.Errorf("folder %s: %w", f.Name, err)
		}
		s, _, err := e.locateOnActive(f.Name)
		if err != nil {
			return err
		}
		if err = s.indexChanges(ctx, false); err == nil {
			err = s.decide((*replica.Replica).Supersede)
		}
		if err != nil {
			return fmt.Errorf("folder %s: %w", f.Name, err)
		}
	}
	return nil
}

package filesync

import (
	"context"
	"fmt"

	"github.com/understudy-ha/understudy/filesync/replica"
)

// Supersede gives every file of the active node a new version, without changing it. A restore calls
// it before it replaces files. A change that another node has not sent yet is then a conflict,
// which that node loses.
func (e *Engine) Supersede(ctx context.Context) error {
	for _, f := range e.folders {
		s, _, err := e.locateOnActive(f.Name)
		if err != nil {
			return err
		}
		if err = s.catchUp(ctx, false); err == nil {
			err = s.decide((*replica.Replica).Supersede)
		}
		if err != nil {
			return fmt.Errorf("folder %s: %w", f.Name, err)
		}
	}
	return nil
}

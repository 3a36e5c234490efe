package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

// TurnOn creates the repository if necessary, and lets the daemons write to it. Only an operator's
// command does that, so that a test copy of a cluster never writes to the original's repository.
func (r *Repository) TurnOn(ctx context.Context, reg *registry.Client, takeOver bool) error {
	state, err := registry.RetryRead(ctx, reg.Backups.Get)
	if err != nil {
		return err
	}
	contents, err := r.List(ctx)
	owner, since := contents.owner()
	self := r.host.Record.Info
	isOurs := owner == "" || owner == self.ID
	// If backups are on or were on before, the WAL may be this cluster's own, and an empty repository
	// may be a missing mount.
	wasOn := isOurs && !state.Runs[backups.Database].Began.IsZero()
	for _, db := range contents.Database.Databases {
		if state.Since.IsZero() && !wasOn && db.SystemID == self.SystemID {
			if err := r.checkTimelineIsNew(ctx, reg, db); err != nil {
				return err
			}
		}
	}
	switch {
	case errors.Is(err, ErrEmpty) && (wasOn || !state.Since.IsZero()) && !takeOver:
		return fmt.Errorf("%w. To start over in an empty one, add --take-over", err)
	case err != nil && !errors.Is(err, ErrEmpty):
		return err
	case err == nil && isOurs && !state.Since.IsZero():
		return nil
	case !isOurs && !takeOver && contents.Database.SystemID != self.SystemID:
		return fmt.Errorf("the repository belongs to cluster %s, which has another database and whose last backup is from %s. "+
			"If you have lost that cluster, restore it first: see docs/guides/restore.md. After an upgrade or a move, add --take-over; "+
			"'understudy restore' then no longer reaches the former backups", owner, since.Local().Format(time.DateTime))
	case !isOurs && !takeOver:
		return fmt.Errorf("the repository belongs to cluster %s, whose last backup is from %s. If this cluster replaces that one, add --take-over; "+
			"otherwise choose another backup.repository", owner, since.Local().Format(time.DateTime))
	}
	if !isOurs {
		if err := backups.CheckRetention(contents.Database.Backups, r.Database.KeepDays, time.Now()); err != nil {
			return err
		}
	}
	if err := r.create(ctx); err != nil {
		return err
	}
	return registry.Retry(ctx, func() error {
		_, err := reg.Backups.Update(ctx, func(s *backups.State) { s.Since, s.Archive, s.TakenOverBy = time.Now(), backups.Archive{}, "" })
		return err
	})
}

// checkTimelineIsNew fails if another history of this database has used the cluster's timeline.
// Teardown and start, and a restore, each begin a new one.
func (r *Repository) checkTimelineIsNew(ctx context.Context, reg *registry.Client, info pgbackrest.Info) error {
	archived, err := r.Database.Spans(ctx, info)
	if err != nil || len(archived) == 0 {
		return err
	}
	view, err := registry.RetryRead(ctx, reg.Store.View)
	if err != nil {
		return err
	}
	if !view.Leader.Ready { // it has no timeline yet
		return errors.New("no node is active; repeat the command when 'understudy cluster status' shows one")
	}
	return backups.CheckTimelineIsNew(view.Leader.Timeline, archived)
}

// ErrOff means that no command has turned the backups on yet.
var ErrOff = errors.New("backups are off; turn them on with 'understudy backup create'")

// Request asks for a run of each task. It returns the state with the numbers of those requests.
func Request(ctx context.Context, reg *registry.Client, tasks ...backups.Task) (backups.State, error) {
	state, err := registry.RetryRead(ctx, func(ctx context.Context) (backups.State, error) {
		return reg.Backups.Update(ctx, func(s *backups.State) {
			for _, t := range tasks {
				s.Change(t, func(run *backups.Run) { run.Requests++ })
			}
		})
	})
	if err == nil && state.Since.IsZero() {
		err = ErrOff
	}
	return state, err
}

// startTimeout is how long a request may wait while no node works on it. That covers a failover,
// and the time until a dead node's run counts as ended.
const startTimeout = 2 * backups.SilentAfter

// RunNow requests a task, and waits until a node has run it. That continues through a failover.
func RunNow(ctx context.Context, reg *registry.Client, t backups.Task, progress func(string)) (run backups.Run, err error) {
	asked, err := Request(ctx, reg, t)
	if err != nil {
		return run, err
	}
	lastSign := time.Now()
	err = wait.Until(ctx, 200*time.Millisecond, func() (bool, error) {
		state, err := reg.Backups.Get(ctx)
		if err == nil {
			run = state.Runs[t]
		}
		switch {
		case run.Answered >= asked.Runs[t].Requests:
			return true, nil
		case err == nil && state.Since.IsZero():
			return false, ErrOff
		case run.IsRunning(time.Now()):
			lastSign = time.Now()
			progress(run.Node + ": " + cmp.Or(run.Progress, "working"))
		case time.Since(lastSign) > startTimeout:
			return false, cmp.Or(err, fmt.Errorf("no node has started the %s. It needs an active node, and a backup-runner "+
				"that has read the section backup: 'sudo systemctl restart understudy-backup-runner' on each manager", t.Noun()))
		}
		return false, nil
	})
	if err == nil && run.Error != "" {
		err = fmt.Errorf("the %s failed on %s: %s", t.Noun(), run.Node, run.Error)
	}
	return run, err
}

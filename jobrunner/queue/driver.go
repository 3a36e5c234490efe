package queue

import (
	"context"

	"github.com/riverqueue/river/riverdriver"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivertype"

	"github.com/understudy-ha/understudy/pgrepl/divergence"
)

// driver hides River's control messages. Every database role may send notifications, and could
// otherwise cancel any job or pause the queues. Queue.Cancel needs none.
//
// It also marks River's housekeeping, so that an idle queue does not win the heal of a partition.
type driver struct{ *riverpgxv5.Driver }

func (d driver) GetListener(p *riverdriver.GetListenenerParams) riverdriver.Listener {
	return listener{d.Driver.GetListener(p)}
}

type listener struct{ riverdriver.Listener }

func (l listener) WaitForNotification(ctx context.Context) (*riverdriver.Notification, error) {
	for {
		if n, err := l.Listener.WaitForNotification(ctx); err != nil || n.Topic == "river_insert" {
			return n, err
		}
	}
}

func (d driver) GetExecutor() riverdriver.Executor { return executor{d.Driver.GetExecutor()} }

// executor marks all that River writes without a job at work. Its leader election needs no mark,
// because that table is unlogged.
type executor struct{ riverdriver.Executor }

func (e executor) QueueCreateOrSetUpdatedAt(ctx context.Context, p *riverdriver.QueueCreateOrSetUpdatedAtParams) (*rivertype.Queue, error) {
	return housekeep(ctx, e, riverdriver.Executor.QueueCreateOrSetUpdatedAt, p)
}

func (e executor) QueueDeleteExpired(ctx context.Context, p *riverdriver.QueueDeleteExpiredParams) ([]string, error) {
	return housekeep(ctx, e, riverdriver.Executor.QueueDeleteExpired, p)
}

func (e executor) JobDeleteBefore(ctx context.Context, p *riverdriver.JobDeleteBeforeParams) (int, error) {
	return housekeep(ctx, e, riverdriver.Executor.JobDeleteBefore, p)
}

// housekeep calls method in a transaction, and marks that as bookkeeping if it has written.
func housekeep[P, R any](ctx context.Context, e executor,
	method func(riverdriver.Executor, context.Context, P) (R, error), p P) (result R, err error) {
	tx, err := e.Begin(ctx)
	if err != nil {
		return result, err
	}
	defer func() { _ = tx.Rollback(ctx) }()
	if result, err = method(tx, ctx, p); err != nil {
		return result, err
	}
	if err := tx.Exec(ctx, "select "+divergence.MarkSQL+" where pg_current_xact_id_if_assigned() is not null"); err != nil {
		return result, err
	}
	return result, tx.Commit(ctx)
}

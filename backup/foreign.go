package backup

import (
	"context"

	"github.com/understudy-ha/understudy/backup/pgbackrest"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/registry"
)

// TwoHistories says that two clusters have archived side by side, or returns "". It also works on a
// host without a cluster.
func (r *Repository) TwoHistories(ctx context.Context, info pgbackrest.Info) (string, error) {
	spans, err := r.Database.Spans(ctx, info)
	return backups.TwoHistories(spans), err
}

// foreignTimelines returns the timelines that somebody else has archived since this cluster's last
// one, in ascending order. They reveal a copy of the cluster, which has the same ID.
func (r *Repository) foreignTimelines(ctx context.Context, info pgbackrest.Info, reg *registry.Client) (foreign []wal.Timeline, err error) {
	if reg == nil || info.SystemID != r.host.Record.Info.SystemID {
		return nil, nil
	}
	archived, err := r.Database.Timelines(ctx, info)
	if err != nil {
		return nil, err
	}
	// Consul comes second, so that it knows of every failover that the list shows.
	view, err := registry.RetryRead(ctx, reg.Store.View)
	if err != nil {
		return nil, err
	}
	state, err := registry.RetryRead(ctx, reg.Backups.Get)
	if err != nil {
		return nil, err
	}
	pg, err := r.host.Postgres()
	if err != nil {
		return nil, err
	}
	defer pg.Close()
	own, _ := pg.Data.History(ctx, view.Leader.Timeline) // a standby may not have it yet
	for _, tl := range archived {
		if tl <= state.Archive.End.Timeline {
			continue
		}
		branch, _, err := r.Database.Branch(ctx, info, tl)
		if err != nil {
			return nil, err
		}
		if backups.IsForeign(branch, view, own) {
			foreign = append(foreign, tl)
		}
	}
	return foreign, nil
}

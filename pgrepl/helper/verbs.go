package helper

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl"
)

// Arguments and results that are not a single value.
type (
	none  struct{}
	slots struct {
		FencingToken cluster.FencingToken `json:"fencing_token"`
		Nodes        []string             `json:"nodes"`
	}
	promotion struct {
		slots
		Quorum cluster.Quorum `json:"quorum"`
	}
	aside struct {
		Request pgrepl.ExportRequest `json:"request"`
		Why     string               `json:"why"`
	}
	certificates struct {
		CAs  []byte `json:"cas"`
		Pair []byte `json:"pair"`
	}
)

type verb func(ctx context.Context, args json.RawMessage, progress func(string)) (any, error)

// with makes a verb from a function that takes an A.
func with[A any](do func(ctx context.Context, a A, progress func(string)) (any, error)) verb {
	return func(ctx context.Context, args json.RawMessage, progress func(string)) (any, error) {
		var a A
		if err := json.Unmarshal(args, &a); err != nil {
			return nil, fmt.Errorf("arguments: %w", err)
		}
		return do(ctx, a, progress)
	}
}

// of makes a verb from a method that takes an A.
func of[A any](do func(context.Context, A) error) verb {
	return with(func(ctx context.Context, a A, _ func(string)) (any, error) { return none{}, do(ctx, a) })
}

// plain makes a verb from a method without arguments.
func plain(do func(context.Context) error) verb {
	return of(func(ctx context.Context, _ none) error { return do(ctx) })
}

// returning makes a verb from a method that takes no arguments and returns an R.
func returning[R any](do func(context.Context) (R, error)) verb {
	return with(func(ctx context.Context, _ none, _ func(string)) (any, error) { return do(ctx) })
}

// copying makes a verb from Clone or Rewind.
func copying(do func(context.Context, pgrepl.Upstream, func(string)) error) verb {
	return with(func(ctx context.Context, from pgrepl.Upstream, progress func(string)) (any, error) {
		return none{}, do(ctx, from, progress)
	})
}

// clone is a member's Clone, which does not replace another database. Only a join does that.
func (s *Server) clone(ctx context.Context, from pgrepl.Upstream, progress func(string)) error {
	if id := s.Postgres.Data.SystemID(); id != "" && from.SystemID != "" && id != from.SystemID {
		return fmt.Errorf("clone %s: %w: this data directory has system identifier %s and the cluster %s",
			from, pgrepl.ErrForeign, id, from.SystemID)
	}
	return s.Postgres.Copier.Clone(ctx, from, progress)
}

// prepareStart repairs what would keep the server from starting, or from replaying all its WAL.
func (s *Server) prepareStart(ctx context.Context) error {
	return errors.Join(s.Postgres.Access.RestoreRules(), s.Postgres.Replication.PrepareStart(ctx))
}

// verbs lists everything that a caller can request.
func (s *Server) verbs() map[string]verb {
	pg := s.Postgres
	return map[string]verb{
		"observe": returning(func(ctx context.Context) (pgrepl.Observation, error) {
			pg.Data.FinishShutdown()
			o := pg.Monitor.Observe(ctx)
			o.Complete, o.PID = cluster.TriOf(pg.Data.Complete()), pg.Data.ServerPID()
			o.Upgraded, o.NoLogins = pgrepl.IsUpgraded(o.PID), pg.Monitor.HasStoppedLogins(o)
			o.NoSocket = o.State == pgrepl.StateDown && o.PID != 0 && pg.Monitor.LacksSocket(ctx) ||
				o.State == pgrepl.StateUp && pg.Monitor.MissedAddress(ctx)
			if o.SystemID == "" { // another database has no role for us, so it never answers
				o.SystemID = pg.Data.SystemID()
			}
			return o, nil
		}),
		"stop-server": with(func(ctx context.Context, timeout time.Duration, _ func(string)) (any, error) {
			return pg.Data.StopServer(ctx, timeout)
		}),
		"checksums":        returning(pg.Backups.Checksums),
		"logins-wait":      returning(pg.Data.LoginsWait),
		"check-collations": returning(pg.Monitor.CheckCompatibility),

		"history": with(func(ctx context.Context, tl wal.Timeline, _ func(string)) (any, error) {
			return pg.Data.History(ctx, tl)
		}),
		"complete":      returning(func(context.Context) (bool, error) { return pg.Data.Complete(), nil }),
		"probe":         returning(func(context.Context) (int64, error) { return pg.Data.Probe() }),
		"control-data":  returning(pg.Data.ControlData),
		"prepare-start": plain(s.prepareStart),
		"recover":       of(pg.Setup.Recover),
		"check-shared":  of(pg.Settings.CheckShared),
		"apply-shared": with(func(ctx context.Context, settings cluster.PostgresSettings, _ func(string)) (any, error) {
			report, err := pg.Settings.ApplyShared(ctx, settings)
			report.Problem = cmp.Or(s.startProblem(), report.Problem, s.exportProblem()) // the others may advise a restart
			return report, err
		}),

		"promote":        returning(pg.Replication.Promote),
		"checkpoint":     plain(pg.Replication.Checkpoint),
		"set-quorum":     of(pg.Replication.SetQuorum),
		"detach":         returning(pg.Replication.Detach),
		"follow":         of(pg.Replication.Follow),
		"unblock-replay": of(pg.Replication.UnblockReplay),
		"skip-timelines": of(pg.Replication.SkipTimelines),
		"slots": of(func(ctx context.Context, a slots) error {
			return pg.Replication.EnsureSlots(ctx, a.FencingToken, a.Nodes)
		}),
		"prepare-catch-up": plain(pg.Replication.PrepareCatchUp),
		"prepare-promotion": of(func(ctx context.Context, a promotion) error {
			return pg.PreparePromotion(ctx, a.FencingToken, a.Nodes, a.Quorum)
		}),

		"rewind": copying(pg.Copier.Rewind),
		"clone":  copying(s.clone),

		"keep-divergence":    plain(pg.Divergence.Keep),
		"advance-divergence": of(pg.Divergence.Advance),
		"last-commit": with(func(ctx context.Context, after wal.LSN, _ func(string)) (any, error) {
			return pg.Divergence.CommitTimes(ctx, after)
		}),
		"export": with(func(ctx context.Context, r pgrepl.ExportRequest, progress func(string)) (any, error) {
			r.Dir, r.Progress = s.Divergence, progress
			return pg.Divergence.Export(ctx, r)
		}),
		"set-aside": with(func(ctx context.Context, a aside, _ func(string)) (any, error) {
			a.Request.Dir = s.Divergence
			return pg.Divergence.SetAside(ctx, a.Request, errors.New(a.Why))
		}),

		"refresh-rules":  returning(pg.Access.RefreshRules),
		"allow-clients":  of(pg.Access.AllowClients),
		"allow-managers": of(pg.Access.AllowManagers),
		"open-drill":     plain(pg.Access.OpenDrill),
		"close-drill":    plain(pg.Access.CloseDrill),
		"reauthenticate": plain(pg.Access.Reauthenticate),
		"delete-key":     plain(func(context.Context) error { return pg.Access.DeleteKey() }),
		"install-certificates": of(func(ctx context.Context, a certificates) error {
			return pg.Access.InstallCertificates(ctx, a.CAs, a.Pair)
		}),
	}
}

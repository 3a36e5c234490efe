package helper

import (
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
	aside struct {
		Request pgrepl.ExportRequest `json:"request"`
		Why     string               `json:"why"`
	}
	certificates struct {
		CAs  []byte `json:"cas"`
		Pair []byte `json:"pair"`
	}
	commit struct {
		At  time.Time `json:"at"`
		LSN wal.LSN   `json:"lsn"`
	}
)

type verb func(ctx context.Context, s *Server, args json.RawMessage, progress func(string)) (any, error)

// with makes a verb from a function that takes an A.
func with[A any](do func(ctx context.Context, s *Server, a A, progress func(string)) (any, error)) verb {
	return func(ctx context.Context, s *Server, args json.RawMessage, progress func(string)) (any, error) {
		var a A
		if err := json.Unmarshal(args, &a); err != nil {
			return nil, fmt.Errorf("arguments: %w", err)
		}
		return do(ctx, s, a, progress)
	}
}

// of makes a verb from a method that takes an A.
func of[A any](do func(pg *pgrepl.Server, ctx context.Context, a A) error) verb {
	return with(func(ctx context.Context, s *Server, a A, _ func(string)) (any, error) {
		return none{}, do(s.Postgres, ctx, a)
	})
}

// plain makes a verb from a method without arguments.
func plain(do func(pg *pgrepl.Server, ctx context.Context) error) verb {
	return with(func(ctx context.Context, s *Server, _ none, _ func(string)) (any, error) {
		return none{}, do(s.Postgres, ctx)
	})
}

// returning makes a verb from a method that takes no arguments and returns an R.
func returning[R any](do func(pg *pgrepl.Server, ctx context.Context) (R, error)) verb {
	return with(func(ctx context.Context, s *Server, _ none, _ func(string)) (any, error) {
		return do(s.Postgres, ctx)
	})
}

// verbs lists everything that a caller can request.
var verbs = map[string]verb{
	"observe": with(func(ctx context.Context, s *Server, _ none, _ func(string)) (any, error) {
		o := s.Postgres.Observe(ctx)
		o.Complete = cluster.TriOf(s.Postgres.Complete())
		return o, nil
	}),
	"promote":       returning((*pgrepl.Server).Promote),
	"checkpoint":    plain((*pgrepl.Server).Checkpoint),
	"set-quorum":    of((*pgrepl.Server).SetQuorum),
	"allow-clients": of((*pgrepl.Server).AllowClients),
	"detach":        returning((*pgrepl.Server).Detach),
	"follow":        of((*pgrepl.Server).Follow),
	"slots": of(func(pg *pgrepl.Server, ctx context.Context, a slots) error {
		return pg.EnsureSlots(ctx, a.FencingToken, a.Nodes)
	}),
	"history": with(func(ctx context.Context, s *Server, tl wal.Timeline, _ func(string)) (any, error) {
		return s.Postgres.History(ctx, tl)
	}),
	"complete": with(func(_ context.Context, s *Server, _ none, _ func(string)) (any, error) {
		return s.Postgres.Complete(), nil
	}),
	"raise-limits":     plain((*pgrepl.Server).RaiseLimits),
	"check-collations": returning((*pgrepl.Server).CheckCollations),
	"control-data":     returning((*pgrepl.Server).ControlData),
	"rewind": with(func(ctx context.Context, s *Server, from pgrepl.Upstream, progress func(string)) (any, error) {
		return none{}, s.Postgres.Rewind(ctx, from, progress)
	}),
	"clone": with(func(ctx context.Context, s *Server, from pgrepl.Upstream, progress func(string)) (any, error) {
		return none{}, s.Postgres.Clone(ctx, from, progress)
	}),
	"last-commit": with(func(ctx context.Context, s *Server, after wal.LSN, _ func(string)) (any, error) {
		at, lsn, err := s.Postgres.LastCommit(ctx, after)
		return commit{at, lsn}, err
	}),
	"skip-timelines":     of((*pgrepl.Server).SkipTimelines),
	"keep-divergence":    plain((*pgrepl.Server).KeepDivergence),
	"advance-divergence": of((*pgrepl.Server).AdvanceDivergence),
	"export": with(func(ctx context.Context, s *Server, r pgrepl.ExportRequest, _ func(string)) (any, error) {
		r.Dir = s.Divergence
		return s.Postgres.Export(ctx, r)
	}),
	"set-aside": with(func(ctx context.Context, s *Server, a aside, _ func(string)) (any, error) {
		a.Request.Dir = s.Divergence
		return s.Postgres.SetAside(ctx, a.Request, errors.New(a.Why))
	}),
	"install-certificates": of(func(pg *pgrepl.Server, ctx context.Context, a certificates) error {
		return pg.InstallCertificates(ctx, a.CAs, a.Pair)
	}),
	"delete-key":     plain(func(pg *pgrepl.Server, _ context.Context) error { return pg.DeleteKey() }),
	"allow-managers": of((*pgrepl.Server).AllowManagers),
	"open-drill":     plain((*pgrepl.Server).OpenDrill),
	"close-drill":    plain((*pgrepl.Server).CloseDrill),
	"reauthenticate": plain((*pgrepl.Server).Reauthenticate),
	"probe": with(func(_ context.Context, s *Server, _ none, _ func(string)) (any, error) {
		return s.Postgres.Probe()
	}),
}

package rig

import (
	"cmp"
	"context"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
)

// DeclareJobs appends a text to understudy.yaml of every node, and restarts job-runner.
func (r *Rig) DeclareJobs(ctx context.Context, text string) error {
	return r.OnAll(func(n dev.NodeInfo) error {
		file := config.Paths(n.Root).Config
		before, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		return cmp.Or(os.WriteFile(file, append(before, text...), 0o644), dev.Kill(ctx, r.Dir, n.Name, "job-runner"))
	})
}

// ConnectToPrimary returns a function that opens a session on the one of some nodes that accepts
// writes. It asks all at once, because some may hang.
func ConnectToPrimary(nodes []dev.NodeInfo) func(context.Context) (*pgx.Conn, error) {
	return func(ctx context.Context) (*pgx.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		var first atomic.Pointer[pgx.Conn]
		var all sync.WaitGroup
		for _, n := range nodes {
			if n.Kind != cluster.Manager {
				continue
			}
			all.Go(func() {
				conn, err := pgx.Connect(ctx, n.Postgres.DSN+"?sslmode=disable&target_session_attrs=read-write")
				if err == nil && first.CompareAndSwap(nil, conn) {
					cancel()
				} else if err == nil {
					_ = conn.Close(ctx)
				}
			})
		}
		if all.Wait(); first.Load() == nil {
			return nil, errors.New("no node accepts writes")
		}
		return first.Load(), nil
	}
}

// Command job-runner runs the jobs that understudy.yaml declares. With the argument "execute", it
// is the executor of one user.
package main

import (
	"context"
	"errors"
	"net"
	"net/http"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/jobrunner"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/services"
)

func main() {
	if len(os.Args) < 2 || os.Args[1] != "execute" {
		daemon.Main("job-runner", run)
	} else {
		daemon.ExitOnError("job-runner", execute(os.Args[2:]))
	}
}

func run(ctx context.Context, host *node.Host) error {
	group, ctx := errgroup.WithContext(ctx)
	var reg *registry.Client
	dispatches := len(host.Config.Jobs) > 0 && host.Record.Node.Kind == cluster.Manager
	if dispatches {
		var err error
		if reg, err = host.Registry(); err != nil {
			return err
		}
		defer reg.Close()
	}
	journal := daemon.NewJournal(reg, host.Record.Node, host.Log)
	runner, err := jobrunner.New(host, journal.Write)
	if err != nil {
		return err
	}
	l, err := services.Listen(host.Layout.JobRunnerSocket())
	if err != nil {
		return err
	}
	if dispatches {
		group.Go(func() error { return journal.Run(ctx) })
		group.Go(func() error { return daemon.Views{Host: host, Store: reg.Store}.Watch(ctx, runner.See) })
	}
	group.Go(func() error { return runner.Run(ctx) })
	group.Go(func() error { return serve(ctx, l, api.JobsHandler(runner)) })
	if err := group.Wait(); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// serve answers until ctx ends, and then finishes the requests that have begun.
func serve(ctx context.Context, l net.Listener, h http.Handler) error {
	server := &http.Server{Handler: h, ReadHeaderTimeout: 5 * time.Second}
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(l) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}
	ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), 200*time.Millisecond)
	defer cancel()
	_ = server.Shutdown(ending) // the callers repeat what is cut off
	return nil
}

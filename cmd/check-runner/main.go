// Command check-runner checks this node's health and posts the results to the local Consul agent.
package main

import (
	"context"
	"os"

	"github.com/understudy-ha/understudy/checkrunner"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
)

func main() {
	if len(os.Args) != 3 || os.Args[1] != "commands" {
		daemon.Main("check-runner", run)
	} else {
		daemon.ExitOnError("check-runner", serveCommands(os.Args[2]))
	}
}

func run(ctx context.Context, host *node.Host) error {
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	o := checkrunner.Options{
		Node: host.Record.Node.Name, Kind: host.Record.Node.Kind,
		Always: host.Config.Services.Always, Leader: host.Config.Services.Leader,
		Checks: host.Config.Services.Checks, Application: newApplication(host, host.Units()),
		Poster: checks{reg.Checks, host.Record.Node.Name}, Views: daemon.Views{Host: host, Store: reg.Store}, Units: units{host.Units()},
		Files:          func() (cluster.FilesReport, error) { return filesReport(host) },
		ProbeStorage:   func() (int64, error) { return host.Helper().Probe(ctx) },
		PublishStorage: func(s cluster.StorageReport) error { return statefile.Write(host.Layout.Storage(), s) },
		Logger:         host.Log,
	}
	if o.Kind == cluster.Manager {
		pg, err := host.Postgres()
		if err != nil {
			return err
		}
		defer pg.Close()
		pg.Monitor.LoginsWait = host.Helper().LoginsWait // our unit hides the processes of other users
		o.Database = postgres{pg.Monitor}
	}
	return checkrunner.Run(ctx, o)
}

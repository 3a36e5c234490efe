package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/checkrunner/probe"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
)

// application implements checkrunner.Application.
type application struct {
	host     *node.Host
	units    node.Units
	commands probe.Commands // for dev mode, which has only one user
	programs probe.Programs
}

func newApplication(host *node.Host, units node.Units) application {
	return application{host, units, probe.NewCommands(host.Config.Services.Checks), probe.Programs{}}
}

func (a application) Started(ctx context.Context, unit string) (at time.Time, restarts int, err error) {
	s, err := a.units.State(ctx, unit)
	if s.Active != cluster.Yes {
		return time.Time{}, s.Restarts, err
	}
	return s.Since, s.Restarts, nil
}

func (a application) Try(ctx context.Context, c config.Check) (ok bool, output string) {
	switch {
	case c.URL != "":
		return probe.HTTP(ctx, c, a.host.Record.Node.Address)
	case a.host.Config.Services.IsDevMode():
		return a.commands.Run(ctx, c.Name)
	}
	socket, unit := a.host.Layout.CheckCommands(c.User), packaging.CheckCommandsSocket(c.User)
	ok, output, err := probe.Ask(ctx, socket, c.Name)
	if errors.Is(err, fs.ErrNotExist) {
		if err := a.units.Start(ctx, unit); err != nil {
			return false, fmt.Sprintf("run 'understudy install-permissions' here: %v", err)
		}
		ok, output, err = probe.Ask(ctx, socket, c.Name)
	}
	if err != nil {
		return false, fmt.Sprintf("%s does not answer: %v; does the user %s exist?", unit, err, c.User)
	}
	return ok, output
}

func (a application) Program(ctx context.Context, unit string) (sum string, err error) {
	d, err := a.units.Definition(ctx, unit)
	if d.Masked {
		return cluster.ProgramMasked, nil
	}
	if errors.Is(err, services.ErrUnknownUnit) {
		return cluster.ProgramNoUnit, nil
	}
	if err == nil {
		sum, err = a.programs.Checksum(d.Command)
	}
	// This daemon's sandbox hides some folders, but it hides them on every node.
	if errors.Is(err, fs.ErrNotExist) {
		return cluster.ProgramMissing, nil
	}
	return sum, err
}

func (a application) Publish(r cluster.ServicesReport) error {
	return statefile.Write(a.host.Layout.Services(), r)
}

// serveCommands runs the commands of one user's checks, as that user. It has no access to the
// node's keys, so it reads only understudy.yaml.
func serveCommands(user string) error {
	conf, err := config.Load("/")
	if err != nil {
		return err
	}
	l, err := services.ActivatedListener()
	if l == nil {
		return errors.Join(fmt.Errorf("no socket; start %s instead", packaging.CheckCommandsSocket(user)), err)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	own := slices.DeleteFunc(conf.Services.Checks, func(c config.Check) bool { return c.User != user })
	return probe.NewCommands(own).Serve(ctx, l)
}

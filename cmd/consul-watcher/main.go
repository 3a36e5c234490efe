// Command consul-watcher monitors this node's connectivity and keeps Consul's leader off the active
// node. It fences the node if the lease expires while handler-runner is frozen or dead.
package main

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/pgrepl/helper"
	"github.com/understudy-ha/understudy/services"
	"github.com/understudy-ha/understudy/watcher"
)

const name = "consul-watcher"

func main() { daemon.Run(name, run) }

// run never fails. A damaged configuration, record, certificate or token also keeps handler-runner
// from starting, and that is when the node needs the dead man's switch.
func run(ctx context.Context, root string) error {
	log := node.Logger(root, name)
	go services.NotifyAlive(ctx)
	var guarding sync.WaitGroup
	defer guarding.Wait()
	guarding.Go(func() { guard(ctx, config.Paths(root), log) })
	var logged string
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = time.Second {
		if err := watch(ctx, root); err != nil && err.Error() != logged {
			logged = err.Error()
			log.Error("connectivity is not monitored until this is fixed; the dead man's switch still works", "error", err)
		}
	}
	return nil
}

// watch monitors the connectivity until ctx ends.
func watch(ctx context.Context, root string) error {
	host, err := node.OpenMember(root, name)
	if err != nil {
		return err
	}
	// A handler-runner of the former version arms the switch, but does not write this file.
	if _, err := os.Stat(host.Layout.Fence()); errors.Is(err, fs.ErrNotExist) {
		if err := host.SaveFence(); err != nil {
			host.Log.Error("units to fence not saved", "error", err)
		}
	}
	reg, err := host.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	peers, err := host.Peers()
	if err != nil {
		return err
	}
	return watcher.Run(ctx, watcher.Options{
		Node:    host.Record.Node.Name,
		Verdict: host.Layout.Verdict(),
		Members: host.Layout.Members(),
		Views:   daemon.Views{Host: host, Store: reg.Store}, Raft: reg.Raft, Gossip: reg.Gossip, Prober: peers,
		Gateway: watcher.GatewayOf(host.Record.Node),
		Logger:  host.Log,

		BootWaitOver: host.Layout.BootWaitOver(),
	})
}

// grace is how long handler-runner has to react to its expired lease by itself. It must stay below
// deadmanTime in handlerrunner.
const grace = 150 * time.Millisecond

// guard watches the dead man's switch until signaled ends, and then for as long as linger waits. It
// needs no file outside the run directory.
func guard(signaled context.Context, l config.Layout, log *slog.Logger) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(signaled))
	defer cancel()
	watching, stopWatching := context.WithCancel(ctx)
	s := deadman.Switch(l.Deadman())
	go func() {
		defer stopWatching()
		<-signaled.Done()
		if f, err := statefile.Read[node.Fence](l.Fence()); err == nil { // or nothing can be fenced
			linger(ctx, s, f.Units(l))
		}
	}()
	var stopping sync.WaitGroup
	defer func() {
		services.DelayStop(fenceTimeout + time.Second)
		defer time.AfterFunc(fenceTimeout, cancel).Stop()
		stopping.Wait()
	}()
	var units node.Units // the switch retries, and each client keeps its connections
	failures, expired := &fenceLog{Logger: log}, time.Duration(0)
	s.Watch(watching, grace, func(context.Context) error {
		if deadline, _, _ := s.Deadline(); deadline != expired { // not a retry
			failures, expired = &fenceLog{Logger: log}, deadline
		}
		f, err := statefile.Read[node.Fence](l.Fence())
		if err != nil {
			failures.errorOnce("node not fenced: its units are unknown; stop PostgreSQL and the leader units by hand", err)
			return err
		}
		if units == nil {
			units = f.Units(l)
		}
		return fence(ctx, f, units, helper.NewClient(l.Helper()), &stopping, failures)
	})
}

// fenceLog is the log of one fence and its retries, which come 20 times a second.
type fenceLog struct {
	*slog.Logger
	last sync.Map // the last error's text, by message
}

// errorOnce logs an error, unless the last one with this message was the same.
func (l *fenceLog) errorOnce(msg string, err error) {
	if last, _ := l.last.Swap(msg, err.Error()); last != err.Error() {
		l.Error(msg, "error", err)
	}
}

const (
	// signalAfter is how long a fence relies on the unit manager alone.
	signalAfter = 50 * time.Millisecond
	// signalTimeout bounds the call to postgres-helper.
	signalTimeout = 2 * time.Second
)

// server is PostgreSQL, as postgres-helper reaches it.
type server interface {
	StopServer(ctx context.Context, timeout time.Duration) (pid int, err error)
}

// fence kills PostgreSQL, and stops the leader's units. It logs last, because the disk may hang.
//
// If systemd or polkit hangs or refuses, postgres-helper kills the server. The fence still needs
// systemd to succeed, so that the switch retries until the leader's units can stop.
func fence(ctx context.Context, f node.Fence, units node.Units, pg server, stopping *sync.WaitGroup, log *fenceLog) error {
	if f.Postgres == "" {
		return nil
	}
	signal := sync.OnceFunc(func() {
		ctx, cancel := context.WithTimeout(ctx, signalTimeout)
		defer cancel()
		if pid, err := pg.StopServer(ctx, 0); err != nil {
			log.errorOnce("cannot kill PostgreSQL by signal; if it still runs, stop it by hand", err)
		} else if pid != 0 {
			log.Warn("PostgreSQL killed by signal: the unit manager is slow, or refuses", "pid", pid)
		}
	})
	timer := time.AfterFunc(signalAfter, signal)
	err := units.Kill(ctx, f.Postgres, syscall.SIGKILL)
	timer.Stop()
	if err != nil {
		signal()
		log.errorOnce("node not fenced: the lease is over, and the unit manager does not kill PostgreSQL; "+
			"stop PostgreSQL and the leader units by hand", err)
		return err
	}
	for _, unit := range f.Leader {
		stopping.Go(func() { // the switch must not wait for a slow unit
			if err := services.StopAndKill(ctx, units, unit); err != nil {
				log.Error("cannot stop a leader unit; stop it by hand", "unit", unit, "error", err)
			} else {
				log.Warn("leader unit stopped", "unit", unit)
			}
		})
	}
	log.Warn("PostgreSQL killed: the lease is over, and handler-runner has not fenced this node")
	return nil
}

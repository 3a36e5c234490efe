package chaos

import (
	"context"
	"fmt"
	"maps"
	"syscall"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/internal/wait"
)

// injector injects the fault of a step, and undoes whatever does not recover by itself. If the
// trigger does not occur, it still cleans up, and the error wraps errMissed.
type injector func(ctx context.Context, a *testCluster, s Step, node string) error

// injectors returns the implementation of each kind of fault.
func injectors() map[Kind]injector {
	all := kills()
	maps.Copy(all, freezes())
	maps.Copy(all, cuts())
	maps.Copy(all, others())
	return all
}

func kills() map[Kind]injector {
	return map[Kind]injector{
		KillPostgres: func(ctx context.Context, a *testCluster, _ Step, node string) error {
			return dev.Kill(ctx, a.Dir, node, "postgres")
		},
		KillPostmaster: killPostmaster,
		KillDaemon: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return dev.Kill(ctx, a.Dir, node, s.Daemon)
		},
		KillConsul: func(ctx context.Context, a *testCluster, _ Step, node string) error {
			return dev.Kill(ctx, a.Dir, node, "consul")
		},
		KillRaftLeader: func(ctx context.Context, a *testCluster, _ Step, _ string) error {
			leader, err := a.RaftLeader(ctx)
			if err != nil {
				return fmt.Errorf("%w: %w", errMissed, err)
			}
			return dev.Kill(ctx, a.Dir, leader, "consul")
		},
		KillAllConsul: func(ctx context.Context, a *testCluster, _ Step, _ string) error {
			return a.OnAll(func(n dev.NodeInfo) error { return dev.Kill(ctx, a.Dir, n.Name, "consul") })
		},
		KillNode: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return hold(ctx, s, func() error { return a.cutPower(ctx, node) },
				func(ctx context.Context) error { return dev.Start(ctx, a.Dir, node) })
		},
		KillAllNodes: func(ctx context.Context, a *testCluster, s Step, _ string) error {
			return hold(ctx, s,
				func() error {
					return a.OnAll(func(n dev.NodeInfo) error { return a.cutPower(ctx, n.Name) })
				},
				func(ctx context.Context) error {
					return a.OnAll(func(n dev.NodeInfo) error { return dev.Start(ctx, a.Dir, n.Name) })
				})
		},
	}
}

func freezes() map[Kind]injector {
	return map[Kind]injector{
		FreezeAllConsul: func(ctx context.Context, a *testCluster, s Step, _ string) error {
			return a.OnAll(func(n dev.NodeInfo) error { return a.freezeFor(ctx, n.Name, "consul", s) })
		},
		FreezePostgres: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.freezeFor(ctx, node, "postgres", s)
		},
		FreezeDaemon: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.freezeFor(ctx, node, s.Daemon, s)
		},
		FreezeNode: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return hold(ctx, s, func() error { return dev.Freeze(ctx, a.Dir, node) },
				func(ctx context.Context) error { return dev.Thaw(ctx, a.Dir, node) })
		},
	}
}

func cuts() map[Kind]injector {
	return map[Kind]injector{
		Split: split,
		Isolate: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.cut(ctx, s, func() error { return a.isolate(ctx, node, true, true) })
		},
		IsolateOneWay: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.cut(ctx, s, func() error { return a.isolate(ctx, node, s.Out, !s.Out) })
		},
		CutLink: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.cut(ctx, s, func() error { return dev.Cut(ctx, a.Dir, node, a.peer(node, s.Pick), false) })
		},
		CutLinkOneWay: func(ctx context.Context, a *testCluster, s Step, node string) error {
			from, to := a.peer(node, s.Pick), node
			if s.Out {
				from, to = to, from
			}
			return a.cut(ctx, s, func() error { return dev.Cut(ctx, a.Dir, from, to, true) })
		},
	}
}

func others() map[Kind]injector {
	return map[Kind]injector{
		DiskFull: func(ctx context.Context, a *testCluster, s Step, node string) error {
			n, _ := a.Node(node)
			return hold(ctx, s, func() error {
				if err := databaseDisk(n.Root).fill(); err != nil {
					return err
				}
				a.useWAL(ctx)
				return nil
			}, func(context.Context) error { return databaseDisk(n.Root).empty() })
		},
		ShiftClock: func(ctx context.Context, a *testCluster, s Step, node string) error {
			n, _ := a.Node(node)
			return hold(ctx, s, func() error { return shift(n.Root, s.Shift) }, func(context.Context) error { return shift(n.Root, 0) })
		},
		SetActive: func(ctx context.Context, a *testCluster, s Step, node string) error {
			active := a.newest().Node
			if node == active {
				node = a.peer(active, s.Pick)
			}
			// The cluster rightly refuses if the target is not eligible.
			if err := a.Rig.SetActive(ctx, active, node); err != nil {
				return fmt.Errorf("%w: %w", errMissed, err)
			}
			return nil
		},
		DuringPromotion: duringPromotion,
		DuringRewind: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.duringCopy(ctx, s, node, false)
		},
		DuringClone: func(ctx context.Context, a *testCluster, s Step, node string) error {
			return a.duringCopy(ctx, s, node, true)
		},
	}
}

// hold calls do, waits for s.Hold, and calls undo. It calls undo even if do fails or ctx ends.
func hold(ctx context.Context, s Step, do func() error, undo func(context.Context) error) error {
	err := do()
	if err == nil {
		err = wait.Sleep(ctx, s.Hold)
	}
	if undone := undo(context.WithoutCancel(ctx)); err == nil {
		err = undone
	}
	return err
}

// cut is hold with dev.Heal as the undo.
func (a *testCluster) cut(ctx context.Context, s Step, do func() error) error {
	return hold(ctx, s, do, func(ctx context.Context) error { return dev.Heal(ctx, a.Dir) })
}

// freezeFor freezes one component of a node for a while.
func (a *testCluster) freezeFor(ctx context.Context, node, component string, s Step) error {
	return hold(ctx, s, func() error { return dev.Signal(ctx, a.Dir, node, component, syscall.SIGSTOP) },
		func(ctx context.Context) error { return dev.Signal(ctx, a.Dir, node, component, syscall.SIGCONT) })
}

func killPostmaster(ctx context.Context, a *testCluster, _ Step, node string) error {
	pid, err := a.postmaster(ctx, node)
	if err != nil {
		return fmt.Errorf("%w: %w", errMissed, err)
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		return fmt.Errorf("%w: kill %d: %w", errMissed, pid, err)
	}
	return nil
}

// duringPromotion kills the primary and then injects a fault into the newly elected node.
func duringPromotion(ctx context.Context, a *testCluster, s Step, _ string) error {
	before := a.newest()
	if err := dev.Kill(ctx, a.Dir, before.Node, "postgres"); err != nil {
		return err
	}
	elected, err := a.epochAfter(ctx, before.Epoch)
	if err != nil {
		return err
	}
	return a.followUp(ctx, s, elected.Node, before.Node)
}

// duringCopy takes a node down and lets the others continue without it. It then restarts the node,
// and injects a fault while the node rewinds or clones.
func (a *testCluster) duringCopy(ctx context.Context, s Step, node string, wiped bool) error {
	before := a.newest()
	if !wiped {
		if err := a.diverge(ctx, node); err != nil {
			return err
		}
	}
	if err := a.cutPower(ctx, node); err != nil {
		return err
	}
	if err := dev.Heal(context.WithoutCancel(ctx), a.Dir); err != nil {
		return err
	}
	defer func() { _ = dev.Start(context.WithoutCancel(ctx), a.Dir, node) }()
	if wiped {
		if err := a.wipe(node); err != nil {
			return err
		}
	} else if _, err := a.epochAfter(ctx, before.Epoch); err != nil {
		return err
	}
	if err := wait.Sleep(ctx, s.Hold); err != nil {
		return err
	}
	if err := dev.Start(ctx, a.Dir, node); err != nil {
		return err
	}
	err := waitForTrigger(ctx, triggerTimeout, node+" rewinds or clones", func() bool { return a.state(ctx, node) == "rejoining" })
	if err != nil {
		return err
	}
	return a.followUp(ctx, s, node, a.newest().Node)
}

// diverge makes the active node write WAL that no other node receives. As root it cuts the node off
// first. Otherwise it writes faster than the WAL can be sent.
func (a *testCluster) diverge(ctx context.Context, node string) error {
	if a.have.root {
		if err := a.isolate(ctx, node, true, true); err != nil {
			return err
		}
	}
	target, _ := a.SplitTargets(node)
	a.onDatabase(ctx, target, 1, `select set_config('synchronous_commit', 'local', true), pg_logical_emit_message(true, 'chaos', repeat('x', 1000000))`)
	return nil
}

// followUp injects a step's second fault after its trigger. The fault is undone after s.Hold.
func (a *testCluster) followUp(ctx context.Context, s Step, node, source string) error {
	if err := wait.Sleep(ctx, s.Delay); err != nil {
		return err
	}
	kind := map[FollowUp]Kind{ThenKillPostgres: KillPostgres, ThenKillHandler: KillDaemon, ThenKillNode: KillNode,
		ThenFreeze: FreezeNode, ThenIsolate: Isolate, ThenKillSource: KillPostgres}[s.FollowUp]
	if s.FollowUp == ThenKillSource {
		node = source
	}
	s.Daemon = "handler-runner"
	return injectors()[kind](ctx, a, s, node)
}

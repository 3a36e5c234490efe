package chaos

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/drill/probe"
)

// clockLibraries is where Debian puts libfaketime for programs with threads.
const clockLibraries = "/usr/lib/*/faketime/libfaketimeMT.so.1"

// machine returns the capabilities of this machine and user.
func machine() capabilities {
	libraries, _ := filepath.Glob(clockLibraries)
	return capabilities{root: os.Geteuid() == 0, clock: len(libraries) > 0}
}

// prepare sets up the disks and the clock of a node before it is installed.
func (m capabilities) prepare(ctx context.Context, n dev.Node) error {
	if m.root {
		if err := disksOf(n.Root).create(ctx); err != nil {
			return err
		}
	}
	if m.clock {
		return installClock(n)
	}
	return nil
}

// useWAL switches WAL segments on the active node until the preallocated ones are used up, so that
// a full disk takes effect. It is expected to fail.
func (a *testCluster) useWAL(ctx context.Context) {
	target, _ := a.SplitTargets(a.newest().Node)
	a.onDatabase(ctx, target, 8, `select pg_logical_emit_message(false, 'chaos', ''), pg_switch_wal()`)
}

// onDatabase runs a statement on a node's database the given number of times, or until it fails.
func (a *testCluster) onDatabase(ctx context.Context, target probe.Target, times int, statement string) {
	ctx, cancel := context.WithTimeout(ctx, opTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, target.DSN)
	if err != nil {
		return
	}
	defer conn.Close(ctx)
	for range times {
		if _, err := conn.Exec(ctx, statement); err != nil {
			return
		}
	}
}

// clock returns the file that holds the clock offset of a node's PostgreSQL.
func clock(root string) string { return filepath.Join(root, "clock") }

// installClock gives a node's PostgreSQL a fake clock, with an initial offset of zero.
func installClock(n dev.Node) error {
	libraries, err := filepath.Glob(clockLibraries)
	if err != nil || len(libraries) == 0 {
		return fmt.Errorf("set up a clock for %s: no %s", n.Name, clockLibraries)
	}
	fake := procs.Spec{Env: map[string]string{
		"LD_PRELOAD": libraries[0], "FAKETIME_TIMESTAMP_FILE": clock(n.Root), "FAKETIME_CACHE_DURATION": "1", "DONT_FAKE_MONOTONIC": "1",
	}}
	if _, err := dev.Units(n.Root).Override(dev.PostgresUnit, fake); err != nil {
		return fmt.Errorf("set up a clock for %s: %w", n.Name, err)
	}
	return shift(n.Root, 0)
}

// shift sets the offset of a node's clock.
func shift(root string, by time.Duration) error {
	file := clock(root)
	if err := os.WriteFile(file+".new", fmt.Appendf(nil, "%+d\n", int(by.Seconds())), 0o644); err != nil {
		return fmt.Errorf("shift clock: %w", err)
	}
	if err := os.Rename(file+".new", file); err != nil {
		return fmt.Errorf("shift clock: %w", err)
	}
	return nil
}

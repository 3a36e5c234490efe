package backup

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// A copy of the cluster's machines has failed over, and archived timeline 2.
func TestFindIgnoresForeignTimeline(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	reg := registrytest.Start(t, "127.71.3.1").Client()
	r := newRepository(t, pgtest.Dir(t), "127.71.3.1")
	r.saveDatabase(t)
	contents := r.mustList(t)
	r.host.Record.Info.SystemID = contents.Database.SystemID
	daemon := &runner{host: r.host, reg: reg}
	view, err := reg.Store.View(ctx)
	must(t, err)
	_, err = reg.Store.SetElected(ctx, view, cluster.Assignment{Node: "a", Epoch: 1})
	must(t, err)
	lease, err := reg.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 1}, time.Hour, nil)
	must(t, err)

	const history = "1\t0/9000000\tended\n"
	segment, err := os.ReadFile(r.firstSegment(t))
	must(t, err)
	for name, data := range map[string][]byte{"00000002.history": []byte(history), "000000020000000000000009": segment} {
		file := filepath.Join(r.host.Layout.Root, name)
		must(t, os.WriteFile(file, data, 0o644))
		must(t, r.Database.Push(ctx, file))
	}
	check := func(when string, isForeign bool) {
		t.Helper()
		p, err := r.Find(ctx, time.Now().Add(time.Second), reg)
		must(t, err)
		if (p.Branch.Timeline == 1) != isForeign || p.Highest != 2 {
			t.Errorf("%s: a restore follows timeline %d of %d", when, p.Branch.Timeline, p.Highest)
		}
		if daemon.lookForCopy(ctx, r, contents); (daemon.foreign.Load() == 2) != isForeign {
			t.Errorf("%s: the runner reports timeline %d as foreign", when, daemon.foreign.Load())
		}
	}
	check("on timeline 1", true)

	own := filepath.Join(r.Database.Local.DataDir, "pg_wal", "00000002.history")
	must(t, lease.Update(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 2}))
	must(t, os.WriteFile(own, []byte("1\t0/A000000\tended\n"), 0o644))
	check("on another timeline 2", true)
	must(t, os.WriteFile(own, []byte(history), 0o644))
	check("on that timeline 2", false)

	// A restore must not reuse a timeline of which only the history has arrived.
	next := filepath.Join(r.host.Layout.Root, "00000003.history")
	must(t, os.WriteFile(next, []byte(history+"2\t0/A000000\tended\n"), 0o644))
	must(t, r.Database.Push(ctx, next))
	p, err := r.Find(ctx, time.Now().Add(time.Second), nil)
	if must(t, err); p.Highest != 3 {
		t.Errorf("the highest timeline is %d, want 3", p.Highest)
	}
}

// A reverted node has read an old state, in which the cluster's later timelines look foreign. The
// alarm advises a new repository, so it must end as soon as the node knows better.
func TestForeignTimelineIsCheckedAgainWhenTheClusterReachesIt(t *testing.T) {
	t.Parallel()
	reg := registrytest.Start(t, "127.71.3.3").Client()
	r := newRepository(t, pgtest.Dir(t), "127.71.3.3")
	r.saveDatabase(t)
	r.host.Record.Info.SystemID = r.mustList(t).Database.SystemID
	history := filepath.Join(r.host.Layout.Root, "00000002.history")
	must(t, os.WriteFile(history, []byte("1\t0/9000000\tended\n"), 0o644))
	must(t, r.Database.Push(t.Context(), history))

	ctx, cancel := context.WithTimeout(t.Context(), checkEvery/3)
	daemon, since := &runner{host: r.host, self: "a", reg: reg}, time.Now()
	r.host.Log = slog.New(slog.DiscardHandler)
	daemon.seen.Store(&sight{})
	daemon.tasks.Go(func() { daemon.watchRepository(ctx) })
	defer daemon.tasks.Wait()
	defer cancel()
	for i, want := range []uint32{2, 0} {
		view, err := reg.Store.View(ctx)
		must(t, err)
		_, err = reg.Store.SetElected(ctx, view, cluster.Assignment{Node: "a", Epoch: cluster.Epoch(i + 1), MaxTimeline: wal.Timeline(i + 1)})
		must(t, err)
		view, err = reg.Store.View(ctx)
		must(t, err)
		daemon.seen.Store(&sight{view: view, state: backups.State{Since: since}})
		if wait.Until(ctx, tick/10, func() (bool, error) { return daemon.foreign.Load() == want, nil }) != nil {
			t.Fatalf("on timeline %d, the runner reports %d as foreign, want %d; problem: %v",
				i+1, daemon.foreign.Load(), want, daemon.problem.Load())
		}
	}
}

// All hosts are lost, so no cluster can say which timeline is its own.
func TestTwoHistoriesShowWithoutACluster(t *testing.T) {
	t.Parallel()
	ctx, r := t.Context(), newRepository(t, pgtest.Dir(t), "127.71.3.2")
	check := func(when, want string) {
		t.Helper()
		got, err := r.TwoHistories(ctx, r.mustList(t).Database)
		if must(t, err); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%s: got %q, want %q", when, got, want)
		}
	}
	check("in a new repository", "")
	r.saveDatabase(t)
	segment, err := os.ReadFile(r.firstSegment(t))
	must(t, err)
	for name, data := range map[string][]byte{"00000002.history": []byte("1\t0/9000000\tended\n"), "000000020000000000000009": segment} {
		file := filepath.Join(r.host.Layout.Root, name)
		must(t, os.WriteFile(file, data, 0o644))
		must(t, r.Database.Push(ctx, file))
	}
	second, err := filepath.Glob(r.Database.Path + "/archive/*/*/00000002*/*")
	must(t, err)
	must(t, os.Chtimes(second[0], time.Time{}, time.Now().Add(-time.Minute)))
	check("after a failover, with a late segment", "")

	must(t, os.Chtimes(second[0], time.Time{}, time.Now().Add(-time.Hour)))
	check("timeline 1 has continued for an hour", "two histories: timeline 2 began")
	time.Sleep(time.Until(r.mustList(t).Database.Backups[0].Ended))
	pg, err := r.host.Postgres()
	must(t, err)
	defer pg.Close()
	if err := r.RestoreStandby(ctx, pg, pgtest.Dir(t)+"/standby", func(string) {}); !strings.Contains(errorText(err), "without --from-backup") {
		t.Errorf("a join ends with %v, want a refusal", err)
	}
}

// Names in the archive need no key. A restore would create a file for each timeline below this one,
// on the disk of the live database.
func TestAPlantedTimelineIsRefused(t *testing.T) {
	t.Parallel()
	r := newRepository(t, pgtest.Dir(t), "127.71.3.4")
	r.saveDatabase(t)
	archives, err := filepath.Glob(r.Database.Path + "/archive/*/*-1")
	must(t, err)
	for _, c := range []struct {
		name      string
		isRefused bool
	}{
		{wal.Timeline(50_000).HistoryFile(), false}, // after 50 restores without a backup
		{"7FFFFFFF.history", true},
		{"FFFFFFFF.history", true},
		{"7FFFFFFF00000000/7FFFFFFF0000000000000009-" + strings.Repeat("0", 40) + ".zst", true},
	} {
		file := filepath.Join(archives[0], c.name)
		must(t, os.MkdirAll(filepath.Dir(file), 0o755))
		must(t, os.WriteFile(file, nil, 0o644))
		_, err := r.Find(t.Context(), time.Now().Add(time.Second), nil)
		if advice := "begin with " + c.name[:8]; (err != nil) != c.isRefused || err != nil && !strings.Contains(err.Error(), advice) {
			t.Errorf("with %s, Find returns %v", c.name, err)
		}
		must(t, os.Remove(file))
	}
}

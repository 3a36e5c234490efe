package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/test/rig"
)

// interrupt runs a command until it has printed a line with a text, and then calls fault, which may
// kill it. ended is true if the command ended before.
func (g *testCluster) interrupt(t *testing.T, node, text string, fault func(*os.Process), args ...string) (printed string, ended bool) {
	ctx, cancel := context.WithTimeout(t.Context(), 3*waitTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, filepath.Join(bin, "understudy"), append([]string{"--root", filepath.Join(g.dir, node)}, args...)...)
	stderr := valueOf(cmd.StderrPipe())(t)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	for lines, done := bufio.NewScanner(stderr), false; lines.Scan(); {
		if printed += lines.Text() + "\n"; !done && strings.Contains(lines.Text(), text) {
			fault(cmd.Process)
			done = true
		}
	}
	if err := cmd.Wait(); cmd.ProcessState.ExitCode() > 0 || ctx.Err() != nil {
		t.Fatalf("%v:\n%s", err, printed)
	}
	return printed, cmd.ProcessState.Success()
}

// killAfter kills the command a moment after its next step has begun.
func killAfter(d time.Duration) func(*os.Process) {
	return func(p *os.Process) { time.Sleep(d); _ = p.Kill() }
}

// mistake notes a time, and lets more happen: entries, a hand-over in a later WAL segment, a new
// secret and the removal of a folder.
func (b backedUp) mistake(t *testing.T, before rig.Status) (at time.Time) {
	b.ledger.start(t)
	at = time.Now()
	b.waitForSegment(t, before.Active)
	active := before.Standbys()[0]
	b.must(t, active, "cluster", "set-active", active)
	b.waitForMore(t)
	b.pause()
	b.writeSecret(t, active, "second")
	if err := os.RemoveAll(b.filePath(t, active, "000")); err != nil {
		t.Fatal(err)
	}
	return at
}

// killRestore restores on a standby, so that the active node has to give way.
func (b backedUp) killRestore(t *testing.T) {
	b.must(t, "node1", "backup", "create")
	at := b.mistake(t, b.waitHealthy(t, "node1", 3))
	before := b.waitHealthy(t, "node1", 3)
	on := before.Standbys()[0]
	plan := b.command(t, on, "restore", "--at", stamp(at))
	expect(t, plan, 2, "Lost:      every commit of the last", "Nearest consistent point", "nothing was changed")
	t.Log(plan)

	// Up to here it can be canceled.
	b.interrupt(t, on, "ok      stop the application", killAfter(0), "restore", "--yes", "--at", stamp(at))
	b.waitForWeb(t, false)
	expect(t, b.cluster(t, on, "maintenance", "off"), 1, "is restoring")
	expect(t, b.command(t, before.Active, "restore", "--yes", "--at", "latest"), 1, "continue there")
	expect(t, b.command(t, on, "restore", "--cancel"), 0, "on this host", "still preparing on another manager")
	b.waitForWeb(t, true)

	eventually(t, "the mistake has arrived", func() error { return b.hasSecret(on, "second") })
	if err := b.host(t, on).Units().Start(t.Context(), "proxy"); err != nil {
		t.Fatal(err)
	}
	b.must(t, on, "cluster", "options", "set", "sync_mode=strict")
	args, kills := []string{"restore", "--yes", "--at", stamp(at)}, 0
	for ended := false; !ended; args = args[:2] {
		var printed string
		printed, ended = b.interrupt(t, on, "ok  ", killAfter(time.Duration(kills%4)*15*time.Millisecond), args...)
		if t.Log(printed); strings.Contains(printed, "ok      replace the database") {
			expect(t, b.command(t, on, "restore", "--cancel"), 1, "cannot be canceled")
		}
		ended = ended || !exists(filepath.Join(b.host(t, on).Layout.Restore(), "progress.json"))
		kills++
	}
	if after := b.waitHealthy(t, "node1", 3); after.Active != on || kills < 7 {
		t.Errorf("%s is active after %d kills, want %s after at least 7", after.Active, kills, on)
	}
	b.checkCluster(t, at, "node1", "node2", "node3")
	eventually(t, "the configuration is restored", func() error {
		return errors.Join(b.hasSecret("node1", "first"), b.hasSecret("node2", "first"), b.hasSecret("node3", "first"))
	})
	eventually(t, "the restoring node has loaded it", func() error {
		if loaded, err := os.ReadFile(filepath.Join(b.dir, on, "loaded")); err != nil || !strings.Contains(string(loaded), "first") {
			return fmt.Errorf("its proxy has %q: %w", loaded, err)
		}
		return nil
	})
	b.must(t, on, "cluster", "options", "set", "sync_mode=available")
	b.must(t, on, "backup", "create")
	b.checkExtract(t, on, at) // from the abandoned timeline
	kept := valueOf(filepath.Glob(filepath.Join(b.host(t, on).Layout.Restore(), "before-*/etc/notes/secret")))(t)
	if databases := valueOf(filepath.Glob(b.host(t, on).Config.Postgres.DataDir + ".before-restore-*"))(t); len(kept) != 1 || len(databases) != 1 {
		t.Errorf("the former state is kept in %q and %q, want one of each", kept, databases)
	}
	if out := b.must(t, on, "divergence", "list").out; strings.Contains(out, "physical") {
		t.Errorf("a restore is no divergence:\n%s", out)
	}
}

func exists(file string) bool {
	_, err := os.Stat(file)
	return err == nil
}

func (b backedUp) waitForWeb(t *testing.T, runs bool) {
	t.Helper()
	eventually(t, fmt.Sprintf("the application runs: %t", runs), func() error {
		for _, n := range b.refreshInfo(t).Nodes[:3] {
			if _, has := n.Pids["notes-web"]; has != runs {
				return fmt.Errorf("%s has %v", n.Name, n.Pids)
			}
		}
		return nil
	})
}

// failOverRestore undoes the last restore, by going to a time that it has abandoned. The active
// node dies early in the restore, and the restoring node dies when it has replaced its database.
func (b backedUp) failOverRestore(t *testing.T) {
	journal := b.journal()
	at := journal[len(journal)-3].sent
	before := b.waitHealthy(t, "node1", 3)
	first, second := before.Standbys()[0], before.Standbys()[1]
	paused, _ := b.interrupt(t, first, "ok      fetch the files", func(p *os.Process) {
		b.mustDev(t, "kill", before.Active, "postgres")
		eventually(t, "the restore has replaced the database", func() error {
			if text, _ := os.ReadFile(filepath.Join(b.host(t, first).Layout.Restore(), "progress.json")); !strings.Contains(string(text), "replace the database") {
				return errors.New(string(text))
			}
			return nil
		})
		_ = p.Kill()
		b.mustDev(t, "kill", first)
	}, "restore", "--yes", "--at", stamp(at))
	t.Log(paused)
	b.waitDoctor(t, second, first+" is restoring")

	t.Log(b.must(t, second, "restore", "--yes", "--at", stamp(at)))
	b.mustDev(t, "start", first)
	b.waitHealthy(t, second, 3)
	expect(t, b.command(t, first, "restore", "--yes"), 1, "canceled or replaced")
	b.checkCluster(t, at, "node1", "node2", "node3")

	// The cluster is whole again: it fails over, and archives through that.
	before = b.waitHealthy(t, second, 3)
	b.mustDev(t, "kill", before.Active, "postgres")
	b.waitFailover(t, before)
	b.waitHealthy(t, second, 3)
	b.must(t, second, "backup", "create")
	b.checkCluster(t, at, "node1", "node2", "node3")
}

// undoRestore has a queue whose entry a restore brings back, and the application then removes
// again. The standbys keep it as a version, with its old mtime.
func (b backedUp) undoRestore(t *testing.T) {
	b.pause() // a restore stops only units
	on, nodes := b.waitHealthy(t, "node1", 3).Active, []string{"node1", "node2", "node3"}
	deliver := func() {
		b.waitForFile(t, "queued", "mail", nodes...)
		if err := os.Remove(b.filePath(t, on, "queued")); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the entry has left every node", func() error {
			if i := slices.IndexFunc(nodes, func(n string) bool { return exists(b.filePath(t, n, "queued")) }); i >= 0 {
				return errors.New(nodes[i] + " has it")
			}
			return nil
		})
	}
	b.writeFile(t, on, "queued", "mail")
	b.must(t, on, "backup", "create")
	at := time.Now()
	deliver()
	_, undo, _ := strings.Cut(b.must(t, on, "restore", "--yes", "--at", stamp(at)).out, "To undo this restore, run: understudy ")
	b.waitHealthy(t, on, 3)
	deliver()

	t.Log(b.must(t, on, strings.Fields(undo)...))
	if exists(b.filePath(t, on, "queued")) {
		t.Error("the undo has added a file that did not exist before the restore")
	}
	b.waitHealthy(t, on, 3)
	b.must(t, on, "backup", "create")
}

package e2e

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/node/config"
)

// The steps of start and join, as the commands print them.
var (
	startSteps = []string{"check this host", "create the cluster's CA", "prepare PostgreSQL", "start Consul", "record the cluster", "start the daemons", "become active"}
	joinSteps  = []string{"check this host", "request admission", "configure PostgreSQL", "start Consul", "clone the database", "start the daemons", "follow the active"}
)

// TestInterrupts interrupts start and join at every step, with Ctrl-C and with SIGKILL. Repeating
// the command resumes it. The result is a healthy cluster with the first host's data.
func TestInterrupts(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		network           string
		starting, joining syscall.Signal
	}{
		"killed": {"127.40.5.", syscall.SIGKILL, syscall.SIGINT},
		"asked":  {"127.40.6.", syscall.SIGINT, syscall.SIGKILL},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := installHosts(t, name, c.network, 2)
			sql(t, g.node(t, "node1"), "create table letters as select n, md5(n::text) as text from generate_series(1, 100000) n")
			g.interruptEachStep(t, "node1", c.starting, startSteps, []string{"start", "--cluster-host-ip", g.address(t, "node1"), "--cluster-node-name", "node1"})
			g.waitHealthy(t, "node1", 1)
			g.interruptEachStep(t, "node2", c.joining, joinSteps, g.joinArgs(t, "node2", g.token(t, "node1"), "node1"))
			g.waitHealthy(t, "node2", 2)
			sql(t, g.node(t, "node2"), "do $$ begin if (select count(*) from letters) <> 100000 then raise 'lost'; end if; end $$")
			if peers, _ := g.raftPeers(t, "node1"); !slices.Equal(slices.Sorted(slices.Values(peers)), []string{"node1", "node2"}) {
				t.Errorf("the Raft peers are %v, want exactly the managers", peers)
			}
		})
	}
}

// interruptEachStep runs a command repeatedly, and signals it one step later each time: first at
// the start of the step, then in the middle. The last run completes.
func (g *testCluster) interruptEachStep(t *testing.T, node string, sig syscall.Signal, steps, args []string) {
	t.Helper()
	for i := range steps {
		for _, after := range []time.Duration{0, 150 * time.Millisecond} {
			r := g.interruptAfter(t, node, args, steps[:i], after, sig)
			switch {
			case r.code == 0: // it finished before the signal
			case sig == syscall.SIGINT && r.code == 1 && strings.Contains(r.err, "interrupted; run 'understudy cluster "+args[0]+"' with the same options to continue"):
			case sig == syscall.SIGKILL && r.code == -1:
			case r.code == -1 && r.err == "": // killed before it handled signals
			default:
				t.Fatalf("%v after %q: %v", sig, steps[:i], r)
			}
			if r.code == 0 {
				return
			}
			if g.host(t, node).Record.Member { // the signal came after the last step
				expect(t, g.cluster(t, node, args...), 1, "already a member of a cluster: it is "+node)
				return
			}
		}
	}
	expect(t, g.cluster(t, node, args...), 0, node+" is ")
}

// stepDone reports whether an earlier run has completed a step.
func (g *testCluster) stepDone(t *testing.T, node, step string) bool {
	record, err := os.ReadFile(config.Paths(filepath.Join(g.dir, node)).Membership())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
	return strings.Contains(string(record), `"`+step)
}

// interruptAfter runs a command until the given steps are done, waits briefly, sends a signal, and
// waits for the command to exit. It does not wait for steps that an earlier run has completed.
func (g *testCluster) interruptAfter(t *testing.T, node string, args, steps []string, after time.Duration, sig syscall.Signal) result {
	t.Helper()
	words := append([]string{"--root", filepath.Join(g.dir, node), "cluster"}, args...)
	command := exec.Command(filepath.Join(bin, "understudy"), words...)
	var out, stderr bytes.Buffer
	command.Stdout = &out
	read, write := io.Pipe()
	command.Stderr = io.MultiWriter(&stderr, write)
	waiting := len(steps) > 0 && !g.stepDone(t, node, steps[len(steps)-1])
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	reached := make(chan struct{})
	go func() {
		lines := bufio.NewScanner(read)
		if !waiting {
			close(reached)
		}
		for lines.Scan() {
			if waiting && strings.HasPrefix(lines.Text(), "ok") && strings.Contains(lines.Text(), steps[len(steps)-1]) {
				waiting = false
				close(reached)
			}
		}
	}()
	go func() {
		_ = command.Wait() // ProcessState has the result
		_ = write.Close()
		close(ended)
	}()
	select {
	case <-reached:
	case <-ended:
	case <-time.After(waitTimeout):
		_ = command.Process.Kill()
		<-ended
		t.Fatalf("the command did not complete the steps %q: %s%s", steps, out.String(), stderr.String())
	}
	select {
	case <-ended:
	case <-time.After(after):
		_ = command.Process.Signal(sig) // it may have ended just now
	}
	select {
	case <-ended:
	case <-time.After(waitTimeout):
		_ = command.Process.Kill()
		<-ended
		t.Errorf("the command did not exit after the signal %v: %s%s", sig, out.String(), stderr.String())
	}
	return result{strings.Join(words, " "), out.String(), stderr.String(), command.ProcessState.ExitCode()}
}

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

const (
	webUnit    = "notes-web.service"
	workerUnit = "notes-worker.service"
)

// checksYAML has an HTTP check, and an alarm that fails while a file exists.
const checksYAML = `services:
  checks:
  - {unit: notes-web, url: "http://:%d/notes", interval: 200ms, timeout: 1s}
  - {unit: notes-web, name: quota, command: [/bin/sh, -c, "! cat %s"], interval: 500ms, on_failure: alarm}
`

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// units returns the client that stands for systemctl on a node.
func (g *testCluster) units(node string) *services.Exec {
	return services.NewExec(config.Paths(filepath.Join(g.dir, node)).InitSocket())
}

// runsOn returns the nodes on which a unit runs.
func (g *testCluster) runsOn(t *testing.T, unit string) (nodes []string) {
	t.Helper()
	for _, n := range g.nodes {
		s, err := g.units(n.Name).State(limited(t), unit)
		must(t, err)
		if s.Active == cluster.Yes {
			nodes = append(nodes, n.Name)
		}
	}
	return nodes
}

func (g *testCluster) waitRunsOn(t *testing.T, unit string, want ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("%s runs on %v", unit, want), func() error {
		if got := g.runsOn(t, unit); !slices.Equal(got, want) {
			return fmt.Errorf("it runs on %v", got)
		}
		return nil
	})
}

// waitOutput waits until a command prints all the words. Runs of spaces count as one.
func (g *testCluster) waitOutput(t *testing.T, command string, words ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("'%s' prints %q", command, words), func() error {
		r := g.cluster(t, "node1", strings.Fields(command)...)
		if out := cluster.OneLine(r.out); slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(out, w) }) {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
}

// addChecks gives each node the checks of checksYAML.
func (g *testCluster) addChecks(t *testing.T) {
	for _, n := range g.nodes {
		file := config.Paths(n.Root).Config
		text, err := os.ReadFile(file)
		must(t, err)
		checks := fmt.Sprintf(checksYAML, dev.PortNotes, filepath.Join(n.Root, "quota"))
		must(t, os.WriteFile(file, []byte(strings.Replace(string(text), "services:\n", checks, 1)), 0o644))
		must(t, g.units(n.Name).Stop(limited(t), "understudy-check-runner"))
		must(t, g.units(n.Name).Start(limited(t), "understudy-check-runner"))
	}
	for _, n := range g.nodes {
		g.waitOutput(t, "nodes get "+n.Name, "failover passing GET http://"+n.Address, "alarm passing")
	}
}

// applicationChecks freezes the web server node by node, so that its check never gets an answer.
func applicationChecks(t *testing.T, g *testCluster) {
	g.addChecks(t)
	before := g.waitHealthy(t, "node1", 3)
	active, first, second := before.Active, before.Standbys()[0], before.Standbys()[1]
	signal := func(node string, sig syscall.Signal) { must(t, g.units(node).Kill(limited(t), webUnit, sig)) }

	quota := filepath.Join(g.dir, second, "quota")
	must(t, os.WriteFile(quota, []byte("full\x1b\a password=hunter2\n"), 0o644))
	signal(first, syscall.SIGSTOP)
	const frozen, alarm = "check notes-web fails: no answer within 1s", "check quota fails (alarm only): exit status 1: full password=***"
	g.waitOutput(t, "nodes list", "standby OK FAIL OK", "standby OK ALARM OK", "On "+first+": "+frozen, "On "+second+": "+alarm)
	g.waitOutput(t, "nodes get "+first, "failover failing no answer within 1s")
	g.waitOutput(t, "status", "services FAILING on "+first+"; ALARM on "+second)
	g.waitOutput(t, "events", first+": "+frozen, second+": "+alarm)
	expect(t, g.cluster(t, "node1", "set-active", first), 1, first+" cannot be active: its "+frozen)

	signal(second, syscall.SIGSTOP)
	signal(active, syscall.SIGSTOP)
	g.waitOutput(t, "status", "FAILING on node1, node2, node3: no standby is better, so "+active+" stays active")
	if s := g.statusOf(t, "node1"); s.Epoch != before.Epoch {
		t.Errorf("the epoch went from %d to %d, although no node is better", before.Epoch, s.Epoch)
	}

	// The first node that recovers takes over, in spite of its alarm.
	after := g.underWrites(t, func() {
		signal(second, syscall.SIGCONT)
		eventually(t, second+" is active", func() error { return g.isActive(t, "node1", second, before.Epoch+1) })
		signal(first, syscall.SIGCONT)
		signal(active, syscall.SIGCONT)
		must(t, os.Remove(quota))
	})
	if after.Active != second || after.Epoch != before.Epoch+1 {
		t.Errorf("%s is active in epoch %d, want one hand-over to %s", after.Active, after.Epoch, second)
	}
	g.waitOutput(t, "events", first+": check notes-web passes again")
}

// maintenance stops the application in maintenance, and then fails the database over.
func maintenance(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	standby := before.Standbys()[0]
	expect(t, g.cluster(t, "node1", "maintenance", "on", "notes-wbe"), 1, "notes-wbe.service is not under services", webUnit)
	expect(t, g.cluster(t, "node1", "maintenance", "on", "notes-web"), 0, "maintenance is on for "+webUnit+"\n")
	expect(t, g.cluster(t, "node2", "maintenance", "on"), 0, "maintenance is on for all units\n")
	expect(t, g.cluster(t, "node2", "maintenance", "on"), 0, "for all units already\n")
	expect(t, g.cluster(t, "node2", "maintenance", "off", "notes-web"), 1, "all units are in maintenance")
	expect(t, g.cluster(t, "node2", "drill"), 1, "maintenance off")
	must(t, g.units(before.Active).Stop(limited(t), webUnit))
	must(t, g.units(standby).Stop(limited(t), webUnit))
	for _, daemon := range []string{"understudy-check-runner", "understudy-handler-runner"} {
		must(t, g.units(standby).Stop(limited(t), daemon))
		must(t, g.units(standby).Start(limited(t), daemon))
	}
	must(t, g.units(standby).Start(limited(t), workerUnit))
	g.waitRunsOn(t, workerUnit, before.Active)
	if s := g.waitHealthy(t, "node1", 3); s.Epoch != before.Epoch {
		t.Errorf("the epoch went from %d to %d in maintenance", before.Epoch, s.Epoch)
	}

	after := g.underWrites(t, func() {
		g.mustDev(t, "kill", before.Active, "postgres")
		g.waitFailover(t, before)
	})
	g.waitOutput(t, "status", "services maintenance is on for all units since", "by node1", "active OK MAINT OK")
	if web, worker := g.runsOn(t, webUnit), g.runsOn(t, workerUnit); !slices.Equal(web, before.Standbys()[1:]) || len(worker) > 0 {
		t.Errorf("after the failover the web server runs on %v and the worker on %v", web, worker)
	}

	expect(t, g.cluster(t, "node3", "maintenance", "off"), 0, "maintenance is off\n")
	g.waitRunsOn(t, workerUnit, after.Active)
	g.waitRunsOn(t, webUnit, "node1", "node2", "node3")
	if s := g.waitHealthy(t, "node1", 3); s.Epoch != after.Epoch {
		t.Errorf("the end of maintenance changed the epoch from %d to %d", after.Epoch, s.Epoch)
	}
}

// upgradeApplication follows docs/guides/upgrade-application.md. The new version does not answer
// until the database is migrated.
func upgradeApplication(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	target := before.Standbys()[0]
	install := func(node string) {
		file := filepath.Join(g.dir, node, "notes-2")
		script := fmt.Sprintf("#!/bin/sh\nuntil psql \"$NOTES_DATABASE\" -c 'select stars from notes.note limit 0'; do sleep 0.2; done\nexec %s/notes \"$@\"\n", bin)
		must(t, os.WriteFile(file, []byte(script), 0o755))
		g.overrideCommand(t, node, webUnit, file+" web")
		g.overrideCommand(t, node, workerUnit, file+" worker")
		must(t, g.units(node).Stop(limited(t), webUnit))
		must(t, g.units(node).Start(limited(t), webUnit))
	}
	after := g.underWrites(t, func() {
		expect(t, g.cluster(t, "node1", "maintenance", "on"), 0)
		for _, node := range before.Standbys() {
			install(node)
		}
		g.waitOutput(t, "status", "the program of "+workerUnit+" differs between nodes", strings.Join(before.Standbys(), ", ")+": ")
		g.waitOutput(t, "nodes get "+target, "failover starting")
		expect(t, g.cluster(t, "node1", "set-active", "--timeout", time.Second.String(), target), 4)

		sql(t, g.node(t, before.Active), "alter table notes.note add column stars int")
		expect(t, g.cluster(t, "node1", "set-active", target), 0, target+" is the active node")
		install(before.Active)
		expect(t, g.cluster(t, "node1", "maintenance", "off"), 0)
	})
	if after.Active != target || after.Epoch != before.Epoch+1 {
		t.Errorf("%s is active in epoch %d, want one hand-over to %s", after.Active, after.Epoch, target)
	}
	g.waitRunsOn(t, workerUnit, target)
	eventually(t, "all nodes have the same program", func() error {
		if r := g.cluster(t, "node1", "status"); r.code != 0 || strings.Contains(r.out, "differs") {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
}

// refusesEnabledUnit checks that start or join refuses a host that starts a leader unit at boot.
func (g *testCluster) refusesEnabledUnit(t *testing.T, node string, command func() result) {
	must(t, g.units(node).Enable(limited(t), workerUnit))
	expect(t, command(), 1, "sudo systemctl disable "+workerUnit)
	must(t, g.units(node).Disable(limited(t), workerUnit))
}

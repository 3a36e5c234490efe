package e2e

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/drill"
)

// drills runs a drill on a healthy cluster, sees one refused on an unhealthy cluster, and
// interrupts one. None leaves anything behind.
func drills(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	to := before.Standbys()[1]
	expect(t, g.cluster(t, to, "drill", "--to", "node9"), 1, "node9 is not a member")
	expect(t, g.cluster(t, to, "drill", "--to", before.Active), 1, "the drill is refused", "is already the active node")
	expect(t, g.cluster(t, to, "nodes", "update", before.Active, "--options", "no_failover=true"), 0)
	expect(t, g.cluster(t, to, "drill"), 1, "the drill is refused", before.Active+" has no_failover set")
	expect(t, g.cluster(t, to, "nodes", "update", before.Active, "--options", "no_failover="), 0)
	if after := g.waitHealthy(t, "node1", 3); after.Epoch != before.Epoch {
		t.Errorf("a refused drill changed the epoch from %d to %d", before.Epoch, after.Epoch)
	}

	r := clusterJSON[drill.Report](t, g, to, "drill", "--to", to)
	if len(r.Legs) != 2 || r.Legs[0].To != to || r.Legs[1].To != before.Active {
		t.Fatalf("got report %+v, want a hand-over to %s and one back", r, to)
	}
	for _, l := range r.Legs {
		if l.OutageMs <= 0 || l.StandbyMs <= 0 || !l.Record.Asked || !strings.HasPrefix(l.Record.Why, "a drill, asked for by ") || l.Record.Winner != l.To {
			t.Errorf("got hand-over %+v, want an outage, a rejoin and the record of a drill", l)
		}
	}
	if r.Lost != 0 || r.Acknowledged == 0 || len(r.Checked) != 3 {
		t.Errorf("got report %+v, want acknowledged writes, none lost, and 3 nodes checked", r)
	}
	after := g.waitHealthy(t, "node1", 3)
	if after.Active != before.Active || after.Epoch != before.Epoch+2 {
		t.Errorf("unexpected active node or epoch:\nbefore %+v\nafter  %+v", before, after)
	}
	g.checkDrillCleanedUp(t, after.Active)
	expect(t, g.cluster(t, to, "explain"), 0, to+" -> "+before.Active, "why        a drill", "answered", "detected", "writable", "following", "outage")
	if c := clusterJSON[history.Change](t, g, to, "explain", "1"); c.Winner != "node1" || c.Epoch != 1 {
		t.Errorf("explain 1: got %+v, want node1 as the winner of epoch 1", c)
	}
	expect(t, g.cluster(t, to, "explain", "4711"), 1, "no change to epoch 4711")
	expect(t, g.cluster(t, to, "explain", "last"), 2, `"last" is not an epoch`)
	expect(t, g.cluster(t, to, "events"), 0, "options   no_failover of "+before.Active+": default -> true, by ", " on "+to)

	g.drillInterrupted(t, to)
	g.checkDrillCleanedUp(t, g.waitHealthy(t, "node1", 3).Active)
}

// drillInterrupted sends Ctrl-C to a drill during its first hand-over.
func (g *testCluster) drillInterrupted(t *testing.T, on string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	command := exec.CommandContext(ctx, filepath.Join(bin, "understudy"), "--root", filepath.Join(g.dir, on), "cluster", "drill", "--json")
	output, err := command.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	command.Stdout = &out
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewReader(output)
	for line := ""; !strings.Contains(line, "hand over"); {
		if line, err = lines.ReadString('\n'); err != nil {
			t.Fatal(err)
		}
	}
	if err := command.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	rest := new(bytes.Buffer)
	if _, err := rest.ReadFrom(lines); err != nil {
		t.Error(err)
	}
	if err := command.Wait(); err == nil {
		t.Error("an interrupted drill exited with 0")
	}
	if !strings.Contains(rest.String(), "drop the schema") {
		t.Errorf("the interrupted drill did not drop its schema:\n%s", rest)
	}
	var r drill.Report
	if out.Len() > 0 && json.Unmarshal(out.Bytes(), &r) != nil {
		t.Errorf("the interrupted drill printed invalid JSON: %s", out.String())
	}
}

// checkDrillCleanedUp checks that a drill has left nothing in the database.
func (g *testCluster) checkDrillCleanedUp(t *testing.T, active string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, g.node(t, active).Postgres.DSN)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(ctx)
	var left int
	err = conn.QueryRow(ctx, `select (select count(*) from pg_roles where rolname = 'understudy_drill') + (select count(*) from pg_namespace where nspname = 'understudy_drill')`).Scan(&left)
	if err != nil || left != 0 {
		t.Errorf("the drill left %d roles or schemas behind, want none: %v", left, err)
	}
}

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/election"
)

// Both sides of a partition write, and the majority backs its writes up. Then the minority wins the
// heal. A restore to a time in the partition must get the minority's data.
//
// It needs root, and belongs to "make e2e-backups".
func TestBackupsAfterAHeal(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "bh", "127.40.96.", 3)
	repository := filepath.Join(scratch, "healed-repository")
	if err := os.Mkdir(repository, 0o755); err != nil {
		t.Fatal(err)
	}
	g.configureBackups(t, "repository: "+repository)
	for _, n := range g.nodes {
		g.overrideCommand(t, n.Name, "notes-worker", "/bin/sleep infinity") // it would write all the time
	}
	expect(t, g.start(t, "node1", "--options", "minority_after=3s"), 0)
	for _, node := range []string{"node2", "node3"} {
		expect(t, g.join(t, node, g.token(t, "node1"), "node1"), 0)
	}
	before := g.waitHealthy(t, "node1", 3)
	write := func(node, text string) {
		g.writeFile(t, node, text, text)
		sql(t, g.node(t, node), "create table if not exists written (text text); insert into written values ('"+text+"')")
	}
	write("node1", "before")
	g.must(t, "node1", "backup", "create")

	cut, _ := g.partitionActive(t, before)
	write(cut.Active, "majority")
	g.must(t, cut.Active, "backup", "create")
	g.waitServesMinority(t, "node1")
	write("node1", "minority")
	at := time.Now()
	write(cut.Active, "majority, later") // so the archive shows that its timeline was in use then
	g.must(t, cut.Active, "backup", "create")
	time.Sleep(election.ClockSkew + 2*time.Second) // the later write wins
	write("node1", "too late")
	g.mustDev(t, "heal")
	eventually(t, "node1 is active", func() error { return g.isActive(t, cut.Active, "node1", cut.Epoch+1) })
	g.waitHealthy(t, "node1", 3)
	g.must(t, "node1", "backup", "create")

	t.Log(g.must(t, "node1", "restore", "--yes", "--at", stamp(at)))
	g.waitHealthy(t, "node1", 3)
	for _, n := range g.nodes {
		eventually(t, n.Name+" has the minority's rows", func() error {
			rows, err := g.query(t, n.Name, "select string_agg(text, ', ' order by text) from written")
			if err == nil && rows != "before, minority" {
				return fmt.Errorf("it has %q", rows)
			}
			return err
		})
		g.waitForFile(t, "before", "before", n.Name)
		g.waitForFile(t, "minority", "minority", n.Name)
	}
}

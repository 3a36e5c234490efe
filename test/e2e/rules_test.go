package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// missingRulesFile takes a file from a standby that its pg_hba.conf includes. After a promotion,
// that node would admit no client. So the other standby must win, in spite of its lower priority.
func missingRulesFile(t *testing.T, g *testCluster) {
	before := g.waitHealthy(t, "node1", 3)
	broken, other := before.Standbys()[0], before.Standbys()[1]
	found, err := filepath.Glob(filepath.Join(g.node(t, broken).Root, "etc/postgresql/*/main/pg_hba.conf"))
	if err != nil || len(found) != 1 {
		t.Fatalf("%v, %v", found, err)
	}
	hba, admins := found[0], filepath.Join(filepath.Dir(found[0]), "admins")
	original, err := os.ReadFile(hba)
	if err != nil {
		t.Fatal(err)
	}
	write := func(file, text string) {
		t.Helper()
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	write(admins, "alice\n")
	write(hba, string(original)+"host all @"+admins+" 127.0.0.1/32 reject\n")
	eventually(t, "PostgreSQL has the rule", func() error {
		_, err := g.query(t, broken, "select 'yes' from pg_hba_file_rules where user_name = '{alice}'")
		return err
	})
	expect(t, g.cluster(t, other, "nodes", "update", broken, "--options", "priority=1000"), 0)

	if err := os.Remove(admins); err != nil {
		t.Fatal(err)
	}
	g.waitWarning(t, other, broken, "its PostgreSQL rejects its authentication rules")
	g.mustDev(t, "kill", before.Active, "postgres")
	g.waitFailover(t, before)
	if active := g.activeNow(t, other); active != other {
		t.Errorf("%s is active, want %s", active, other)
	}

	write(admins, "alice\n")
	g.waitWarning(t, other, broken, "")
	write(hba, string(original))
	expect(t, g.cluster(t, other, "nodes", "update", broken, "--options", "priority="), 0)
	g.waitHealthy(t, other, 3)
}

// waitWarning waits until elections avoid a node for that reason, or for none.
func (g *testCluster) waitWarning(t *testing.T, from, node, want string) {
	t.Helper()
	type row struct{ Name, Warning string }
	eventually(t, "the warning of "+node+" changes", func() error {
		if rows := clusterJSON[[]row](t, g, from, "nodes", "list"); !slices.Contains(rows, row{node, want}) {
			return fmt.Errorf("the warnings are %q, want %q", rows, want)
		}
		return nil
	})
}

package pgrepl_test

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// lastRecordByGuide runs the troubleshooting guide's script that finds the last record of WAL.
func (n *node) lastRecordByGuide(t *testing.T) wal.LSN {
	t.Helper()
	guide, err := os.ReadFile("../docs/guides/troubleshooting.md")
	must(t, err)
	_, script, _ := strings.Cut(string(guide), "sh -es /var/lib/postgresql/15/main <<'EOF'\n")
	script, _, _ = strings.Cut(script, "EOF\n")
	cmd := exec.Command("sh", "-es", n.Instance.DataDir)
	cmd.Stdin = strings.NewReader(strings.ReplaceAll(script, "/usr/lib/postgresql/15/bin", pgtest.BinDir))
	out, err := cmd.Output()
	m := regexp.MustCompile(`lsn: (\w+/\w+)`).FindSubmatch(out)
	if err != nil || m == nil {
		t.Fatalf("the script prints %q: %v", out, err)
	}
	lsn, err := wal.ParseLSN(string(m[1]))
	must(t, err)
	return lsn
}

// An operator chooses a node or a disk by this script. A standby's last checkpoint may still be on
// a former timeline.
func TestGuideFindsTheLastCommit(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	check := func(when string) {
		t.Helper()
		before := a.Monitor.Observe(ctx).Position.LSN
		a.sql(t, "create table "+when+" ()")
		end := a.Monitor.Observe(ctx).Position.LSN
		waitFor(t, "the standby has the commit", func() bool { return b.Monitor.Observe(ctx).Position.LSN >= end })
		if got := b.lastRecordByGuide(t); got < before {
			t.Errorf("%s: the script finds %s, but the standby has a commit after %s", when, got, before)
		}
	}
	check("at_first")
	a.Stop(t)
	a.boot(t)
	must(t, a.Replication.SetQuorum(ctx, cluster.Quorum{}))
	_, err := a.Replication.Promote(ctx)
	must(t, err)
	check("after_a_promotion")
}

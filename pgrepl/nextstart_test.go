package pgrepl_test

import (
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A server keeps the locales that it has loaded, so only a new process misses one that is removed.
func TestReportNamesRemovedLocale(t *testing.T) {
	t.Parallel()
	a, locales := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), pgtest.Dir(t)
	if out, err := exec.Command("cp", "-a", "/usr/lib/locale/C.utf8", locales+"/xx_XX.UTF-8").CombinedOutput(); err != nil {
		t.Fatalf("create a locale: %v: %s", err, out)
	}
	a.Env = []string{"LOCPATH=" + locales}
	activate(t, a)
	line := a.surround(t, "lc_messages = 'C'\n", "lc_messages = 'xx_XX.UTF-8'\n")
	a.sql(t, "select pg_reload_conf()")
	waitFor(t, "the server has the locale", func() bool { return a.query(t, "show lc_messages") == "xx_XX.UTF-8" })
	must(t, os.RemoveAll(locales))
	a.wantProblem(t, fmt.Sprintf("line %d of %s has an invalid value for lc_messages", line, a.ConfigFile))
}

// PostgreSQL checks the mode of its data directory only when it starts.
func TestReportNamesOpenDataDirectory(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	dir := a.Instance.DataDir
	for _, mode := range []os.FileMode{0o755, 0o770} {
		must(t, os.Chmod(dir, mode))
		a.wantProblem(t, "chmod 0700 "+dir)
	}
	must(t, os.Chmod(dir, 0o750))
	a.wantProblem(t, "")
}

// The history file is the oldest file in pg_wal. Replication continues without it, but the node
// answers no election.
func TestReportNamesMissingHistoryFile(t *testing.T) {
	t.Parallel()
	a, b := newPair(t, "127.10.2.11", "127.10.2.12")
	for _, n := range []*node{a, b} {
		n.wantProblem(t, "")
		file := n.Instance.DataDir + "/pg_wal/00000002.history"
		must(t, os.Remove(file))
		n.wantProblem(t, file+" is missing")
	}
}

// A server reads listen_addresses only when it starts. Without the node's address it still streams,
// but cannot become active.
func TestReportNamesMissingListenAddress(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	for _, c := range []struct {
		list, want string
		onAll      bool
	}{
		{list: "localhost, 127.10.2.99", want: "listen_addresses lacks 127.10.2.11"},
		{list: "::", want: "listen_addresses lacks 127.10.2.11"},
		{list: `127.0.0.1, "127.10.2.11"`},
		{list: "0.0.0.0"},
		{list: "127.10.2.11", onAll: true, want: "the cluster's address"},
		{list: "*", onAll: true},
	} {
		a.ListenOnAll = c.onAll
		a.sql(t, "alter system set listen_addresses = '"+c.list+"'")
		a.wantProblem(t, c.want)
	}
}

// PostgreSQL removes standby.signal at the end of a promotion, and exits if it is missing.
func TestPromoteWithoutStandbySignal(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	_, b := newPair(t, "127.10.2.11", "127.10.2.12")
	signal := b.Instance.DataDir + "/standby.signal"
	must(t, os.Remove(signal))
	_, err := b.Replication.Detach(ctx)
	must(t, err)
	for range 2 { // the second call finds a primary
		_, err = b.Replication.Promote(ctx)
		must(t, err)
		if _, err := os.Stat(signal); err == nil {
			t.Error("the primary has standby.signal")
		}
	}
}

package e2e

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

// TestHosts checks what start and join must refuse. Each refusal leaves the host unchanged, so the
// correct command succeeds in the end.
func TestHosts(t *testing.T) {
	t.Parallel()
	g := installHosts(t, "h", "127.40.3.", 4)
	t.Run("start refuses", func(t *testing.T) { startRefuses(t, g) })
	expect(t, g.start(t, "node1"), 0, "is the active node of cluster")
	g.waitHealthy(t, "node1", 1)
	t.Run("start at the same time", func(t *testing.T) { startTogether(t, g, "node2") })
	g.waitHealthy(t, "node2", 1)
	t.Run("start twice", func(t *testing.T) {
		expect(t, g.start(t, "node1"), 1, "already a member of a cluster: it is node1")
		expect(t, g.join(t, "node1", g.token(t, "node2"), "node2"), 1, "already a member of a cluster: it is node1")
		g.waitHealthy(t, "node1", 1)
	})
	t.Run("join refuses", func(t *testing.T) { joinRefuses(t, g) })
	token := g.token(t, "node1")
	expect(t, g.join(t, "node3", token, "node1"), 0, "node3 is a standby of cluster")
	g.waitHealthy(t, "node3", 2)
	t.Run("a used token", func(t *testing.T) {
		expect(t, g.join(t, "node4", token, "node3"), 1, "join token is used up by node node3", "token create")
		expect(t, g.cluster(t, "node1", "token", "list"), 0, "used by node3")
	})
	t.Run("a full disk", func(t *testing.T) { fullDisk(t, g) })
}

// startTogether runs a second start while the first one is still running.
func startTogether(t *testing.T, g *testCluster, node string) {
	first := make(chan result)
	go func() { first <- g.start(t, node) }()
	record := config.Paths(filepath.Join(g.dir, node)).Membership()
	eventually(t, "the first start has begun", func() error {
		_, err := os.Stat(record)
		return err
	})
	second := g.start(t, node)
	r := <-first
	expect(t, r, 0, node+" is the active node of cluster")
	if second.code != 1 || !strings.Contains(second.err, "is running on this host") && !strings.Contains(second.err, "already a member") {
		t.Error(second)
	}
}

// checkHealthyWithout checks that the cluster works before a node has joined.
func (g *testCluster) checkHealthyWithout(t *testing.T, from, missing string) {
	t.Helper()
	for _, n := range clusterJSON[[]nodeJSON](t, g, from, "nodes", "list") {
		if n.Name == missing && n.State == "offline" || n.State == "active" || n.State == "standby" {
			continue
		}
		t.Errorf("%s is %s, want active or standby", n.Name, n.State)
	}
}

// start runs cluster start on a host, under its own name.
func (g *testCluster) start(t *testing.T, node string, more ...string) result {
	t.Helper()
	return g.cluster(t, node, append([]string{"start", "--cluster-host-ip", g.address(t, node), "--cluster-node-name", node}, more...)...)
}

// join runs cluster join on a host, under its own name.
func (g *testCluster) join(t *testing.T, node, token, contact string, more ...string) result {
	t.Helper()
	return g.cluster(t, node, g.joinArgs(t, node, token, contact, more...)...)
}

func (g *testCluster) joinArgs(t *testing.T, node, token, contact string, more ...string) []string {
	t.Helper()
	args := []string{"join", "--cluster-host-ip", g.address(t, node), "--cluster-node-name", node, "--token", token}
	return append(append(args, more...), g.address(t, contact))
}

func (g *testCluster) address(t *testing.T, node string) string {
	t.Helper()
	for _, n := range g.nodes {
		if n.Name == node {
			return n.Address
		}
	}
	t.Fatalf("there is no node %s", node)
	return ""
}

// token makes a join token on a member.
func (g *testCluster) token(t *testing.T, on string, more ...string) string {
	t.Helper()
	made := clusterJSON[struct{ Token string }](t, g, on, append([]string{"token", "create"}, more...)...)
	if made.Token == "" {
		t.Fatal("the token is empty")
	}
	return made.Token
}

func startRefuses(t *testing.T, g *testCluster) {
	n := g.node(t, "node1")
	startRefusesInput(t, g, n)
	startRefusesHost(t, g, n)
}

// startRefusesInput tries invalid arguments and invalid configuration files.
func startRefusesInput(t *testing.T, g *testCluster, n dev.NodeInfo) {
	for name, c := range map[string]struct {
		args  []string
		words []string
	}{
		"a hostname":          {[]string{"--cluster-host-ip", "localhost"}, []string{"--cluster-host-ip", "localhost", "IP address"}},
		"a bad name":          {[]string{"--cluster-host-ip", n.Address, "--cluster-node-name", "Node 1"}, []string{"--cluster-node-name", "Node 1"}},
		"no address":          {nil, []string{"--cluster-host-ip"}},
		"an unknown option":   {[]string{"--cluster-host-ip", n.Address, "--options", "sync_mod=strict"}, []string{`unknown option "sync_mod"`}},
		"a bad value":         {[]string{"--cluster-host-ip", n.Address, "--options", "sync_mode=always"}, []string{"sync_mode", `"always"`, "strict, available or async"}},
		"an unknown flag":     {[]string{"--cluster-ip", n.Address}, []string{"cluster-ip"}},
		"an argument":         {[]string{"--cluster-host-ip", n.Address, "now"}, []string{`unexpected argument "now"`}},
		"a late unknown flag": {[]string{"now", "--fast"}, []string{"--fast"}},
	} {
		t.Run(name, func(t *testing.T) {
			expect(t, g.cluster(t, "node1", append([]string{"start"}, c.args...)...), 2, c.words...)
			checkUntouched(t, n)
		})
	}
	t.Run("not a member", func(t *testing.T) {
		for _, line := range []string{"nodes list", "status", "token list", "options list", "options log", "options rollback", "set-active node1", "events"} {
			expect(t, g.cluster(t, "node1", strings.Fields(line)...), 1, "not a member of a cluster", "cluster start", "cluster join")
		}
	})
	t.Run("a malformed configuration", func(t *testing.T) {
		withConfig(t, n, func(text string) string { return strings.Replace(text, "\nstatus:\n", "\nstatus:\n  listne: x\n", 1) }, func() {
			expect(t, g.start(t, "node1"), 1, "understudy.yaml", "listne", "unknown field", lineOf(t, n, "listne"))
		})
		withConfig(t, n, func(text string) string { return strings.Replace(text, "  port: 5432", "  port: many", 1) }, func() {
			expect(t, g.start(t, "node1"), 1, "understudy.yaml", "port: many", lineOf(t, n, "port: many"))
		})
		withConfig(t, n, func(text string) string { return strings.Replace(text, "manager: exec", "manager: upstart", 1) }, func() {
			expect(t, g.start(t, "node1"), 1, "understudy.yaml", "services.manager", "upstart")
		})
	})
}

// startRefusesHost tries hosts on which a cluster cannot run.
func startRefusesHost(t *testing.T, g *testCluster, n dev.NodeInfo) {
	t.Run("an enabled unit", func(t *testing.T) {
		g.refusesEnabledUnit(t, "node1", func() result { return g.start(t, "node1") })
		checkUntouched(t, n)
	})
	t.Run("no PostgreSQL", func(t *testing.T) {
		withConfig(t, n, func(text string) string { return replaceLine(text, "bin_dir:", "  bin_dir: /nonexistent") }, func() {
			expect(t, g.start(t, "node1"), 1, "/nonexistent/postgres is missing", "/nonexistent/pg_rewind is missing", "bin_dir")
			checkUntouched(t, n)
		})
	})
	t.Run("a data directory with the wrong mode or owner", func(t *testing.T) {
		dir := n.Postgres.DataDir
		change := func(err error) {
			if err != nil {
				t.Fatal(err)
			}
		}
		change(os.Chmod(dir, 0o755))
		expect(t, g.start(t, "node1"), 1, dir+" has the mode 0755", "chmod 0700 "+dir)
		change(os.Chmod(dir, 0o700))
		checkUntouched(t, n)
		if os.Geteuid() != 0 {
			return // only root can chown files
		}
		owned, err := os.Stat(dir)
		change(err)
		is, file := owned.Sys().(*syscall.Stat_t), filepath.Join(dir, "PG_VERSION")
		change(os.Chown(file, 0, 0))
		expect(t, g.start(t, "node1"), 1, file+" belongs to root", "chown -R ")
		change(os.Chown(file, int(is.Uid), int(is.Gid)))
		checkUntouched(t, n)
	})
	t.Run("a port in use", func(t *testing.T) {
		for what, port := range map[string]string{"/status": "8008", "the API": "8009", "Consul's API": "8500", "Syncthing": "22000"} {
			l, err := net.Listen("tcp", net.JoinHostPort(n.Address, port))
			if err != nil {
				t.Fatal(err)
			}
			expect(t, g.start(t, "node1"), 1, what+" cannot listen on "+n.Address+":"+port, "in use", "stop the process that listens there")
			checkUntouched(t, n)
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
		}
	})
	t.Run("PostgreSQL's port in use", func(t *testing.T) {
		if err := services.NewExec(config.Paths(n.Root).InitSocket()).Stop(limited(t), dev.PostgresUnit); err != nil {
			t.Fatal(err)
		}
		l, err := net.Listen("tcp", net.JoinHostPort(n.Address, "5432"))
		if err != nil {
			t.Fatal(err)
		}
		expect(t, g.start(t, "node1"), 1, "PostgreSQL cannot listen on "+n.Address+":5432", "in use", "stop the process that listens there")
		checkUntouched(t, n)
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
	})
}

// checkUntouched checks that a refused command has left no trace of a cluster.
func checkUntouched(t *testing.T, n dev.NodeInfo) {
	t.Helper()
	l := config.Paths(n.Root)
	for _, file := range []string{l.Membership(), l.ConsulConfig(), filepath.Join(l.SSL, "ca.crt"), n.Postgres.DataDir + ".complete"} {
		if _, err := os.Stat(file); err == nil {
			t.Errorf("the refused command created %s", file)
		}
	}
}

// withConfig changes a host's understudy.yaml for a while.
func withConfig(t *testing.T, n dev.NodeInfo, change func(string) string, do func()) {
	t.Helper()
	file := config.Paths(n.Root).Config
	old, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	changed := change(string(old))
	if changed == string(old) {
		t.Fatalf("the edit changed nothing in\n%s", old)
	}
	if err := os.WriteFile(file, []byte(changed), 0o644); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := os.WriteFile(file, old, 0o644); err != nil {
			t.Fatal(err)
		}
	}()
	do()
}

// lineOf returns "[N:", the prefix of an error about the line that contains a word.
func lineOf(t *testing.T, n dev.NodeInfo, word string) string {
	t.Helper()
	text, err := os.ReadFile(config.Paths(n.Root).Config)
	if err != nil {
		t.Fatal(err)
	}
	for i, line := range strings.Split(string(text), "\n") {
		if strings.Contains(line, word) {
			return fmt.Sprintf("[%d:", i+1)
		}
	}
	t.Fatalf("no line with %q in\n%s", word, text)
	return ""
}

func replaceLine(text, key, with string) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		if strings.HasPrefix(strings.TrimSpace(line), key) {
			lines[i] = with
		}
	}
	return strings.Join(lines, "\n")
}

// sql runs statements on a host's database, once it allows clients.
func sql(t *testing.T, n dev.NodeInfo, statements ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	var conn *pgx.Conn
	eventually(t, n.Name+" accepts clients", func() (err error) {
		conn, err = pgx.Connect(ctx, n.Postgres.DSN+"?sslmode=disable")
		return err
	})
	defer func() { _ = conn.Close(ctx) }()
	for _, s := range statements {
		if _, err := conn.Exec(ctx, s); err != nil {
			t.Fatalf("%s: %v", s, err)
		}
	}
}

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/programs"
)

// joinRefuses uses three hosts. node1 and node2 are separate clusters, and node3 tries to join
// node1's.
func joinRefuses(t *testing.T, g *testCluster) {
	n := g.node(t, "node3")
	good := g.token(t, "node1")
	refused := func(t *testing.T, r result, code int, words ...string) {
		t.Helper()
		expect(t, r, code, words...)
		untouched := config.Paths(n.Root)
		if _, err := os.Stat(untouched.ConsulConfig()); err == nil {
			t.Errorf("the refused command created %s", untouched.ConsulConfig())
		}
		if nodes := clusterJSON[[]struct{ Name string }](t, g, "node1", "nodes", "list"); len(nodes) != 1 {
			t.Errorf("a refused join changed the members: %v", nodes)
		}
	}
	joinRefusesArguments(t, g, n, good, refused)
	joinRefusesTokens(t, g, refused)
	joinRefusesHosts(t, g, n, good, refused)
}

// refusal checks that a join was refused with the expected message, and left nothing behind.
type refusal func(t *testing.T, r result, code int, words ...string)

func joinRefusesArguments(t *testing.T, g *testCluster, n dev.NodeInfo, good string, refused refusal) {
	t.Run("no token", func(t *testing.T) { refused(t, g.cluster(t, "node3", "join", "127.40.3.11"), 2, "--token") })
	t.Run("no address", func(t *testing.T) {
		refused(t, g.cluster(t, "node3", "join", "--cluster-host-ip", n.Address, "--token", good), 1, "found no manager", "ADDRESS")
	})
	t.Run("a hostname as address", func(t *testing.T) {
		refused(t, g.cluster(t, "node3", "join", "--cluster-host-ip", n.Address, "--token", good, "localhost"), 2, "ADDRESS", "localhost")
	})
	t.Run("another kind", func(t *testing.T) {
		refused(t, g.join(t, "node3", good, "node1", "--kind", "walker"), 2, "--kind", "walker")
	})
	t.Run("an option of the cluster", func(t *testing.T) {
		refused(t, g.join(t, "node3", good, "node1", "--options", "sync_mode=strict"), 2, "sync_mode", "whole cluster")
	})
	t.Run("a mistyped token", func(t *testing.T) {
		other := "a"
		if good[10] == 'a' {
			other = "b"
		}
		refused(t, g.join(t, "node3", good[:10]+other+good[11:], "node1"), 2, "not a join token")
		refused(t, g.join(t, "node3", good[1:], "node1"), 2, "not a join token")
	})
}

func joinRefusesTokens(t *testing.T, g *testCluster, refused refusal) {
	t.Run("a token of another cluster", func(t *testing.T) {
		refused(t, g.join(t, "node3", g.token(t, "node2"), "node1"), 1, "request admission", "the cluster's CA does not match the token", "token create")
	})
	t.Run("an expired token", func(t *testing.T) {
		token := g.token(t, "node1", "--ttl", "1ms")
		refused(t, g.join(t, "node3", token, "node1"), 1, "join token has expired", "token create")
	})
	t.Run("a token for another node", func(t *testing.T) {
		token := g.token(t, "node1", "--node", "node9")
		refused(t, g.join(t, "node3", token, "node1"), 1, "join token is for another node or kind: node node9")
	})
	t.Run("a token for runners", func(t *testing.T) {
		token := g.token(t, "node1", "--kind", "runner")
		refused(t, g.join(t, "node3", token, "node1"), 1, "join token is for another node or kind: kind runner")
	})
	t.Run("a revoked token", func(t *testing.T) {
		made := clusterJSON[struct{ ID, Token string }](t, g, "node1", "token", "create")
		expect(t, g.cluster(t, "node1", "token", "revoke", made.ID), 0, made.ID)
		refused(t, g.join(t, "node3", made.Token, "node1"), 1, "unknown join token")
		expect(t, g.cluster(t, "node1", "token", "revoke", made.ID), 1, "unknown join token")
	})
}

func joinRefusesHosts(t *testing.T, g *testCluster, n dev.NodeInfo, good string, refused refusal) {
	t.Run("an enabled unit", func(t *testing.T) {
		g.refusesEnabledUnit(t, "node3", func() result { return g.join(t, "node3", good, "node1") })
	})
	t.Run("a name in use", func(t *testing.T) {
		refused(t, g.join(t, "node3", good, "node1", "--cluster-node-name", "node1"), 1, "node1", "--cluster-node-name")
	})
	t.Run("no node at the address", func(t *testing.T) {
		refused(t, g.cluster(t, "node3", append(g.joinArgs(t, "node3", good, "node1")[:7], "127.40.3.99")...), 1, "127.40.3.99:8009", "connection refused")
	})
	t.Run("another version of understudy", func(t *testing.T) {
		old := filepath.Join(scratch, "old-understudy")
		if err := programs.Build(old, "v0.0.1", "../../cmd/understudy"); err != nil {
			t.Fatal(err)
		}
		args := append([]string{"--root", n.Root, "cluster"}, g.joinArgs(t, "node3", good, "node1")...)
		refused(t, understudy(t, old, args...), 1, "the cluster runs understudy "+version+", this host v0.0.1", "install the same version")
	})
	t.Run("another version of PostgreSQL", func(t *testing.T) {
		withOtherMajorVersion(t, g, n, func(r result) {
			refused(t, r, 1, fmt.Sprintf("PostgreSQL %d, this host 16", config.InstalledPostgres()))
		})
	})
	t.Run("files in a folder", func(t *testing.T) {
		file := filepath.Join(n.Folders[0], "letters", "letter.txt") // the directory stays, and is no obstacle
		if err := errors.Join(os.Mkdir(filepath.Dir(file), 0o755), os.WriteFile(file, []byte("dear"), 0o644)); err != nil {
			t.Fatal(err)
		}
		refused(t, g.join(t, "node3", good, "node1"), 1, "this host is not empty", file)
		if text, err := os.ReadFile(file); err != nil || string(text) != "dear" {
			t.Errorf("the refused join changed the file to %q: %v", text, err)
		}
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}
	})
	t.Run("a table in the database", func(t *testing.T) {
		sql(t, n, "create table letters as select 'dear' as text")
		refused(t, g.join(t, "node3", good, "node1"), 1, "this host is not empty", "public.letters")
		sql(t, n, "do $$ begin if (select text from letters) <> 'dear' then raise 'lost'; end if; end $$")
		sql(t, n, "drop table letters")
		sql(t, n, "create database mail")
		refused(t, g.join(t, "node3", good, "node1"), 1, "this host is not empty", "database mail")
		sql(t, n, "drop database mail")
	})
	t.Run("a refused start does not block a join", func(t *testing.T) {
		withConfig(t, n, func(text string) string { return replaceLine(text, "bin_dir:", "  bin_dir: /nonexistent") }, func() {
			refused(t, g.start(t, "node3"), 1, "is missing")
		})
	})
}

// withOtherMajorVersion makes a host appear to have PostgreSQL 16.
func withOtherMajorVersion(t *testing.T, g *testCluster, n dev.NodeInfo, joins func(result)) {
	real, err := dev.FindBinaries(bin)
	if err != nil {
		t.Fatal(err)
	}
	fake := filepath.Join(scratch, "postgres16")
	if err := os.MkdirAll(fake, 0o755); err != nil {
		t.Fatal(err)
	}
	programs, err := os.ReadDir(real.PostgresBin)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range programs {
		if p.Name() == "postgres" {
			script := "#!/bin/sh\nif [ \"$1\" = --version ]; then echo 'postgres (PostgreSQL) 16.1'; else exec " + filepath.Join(real.PostgresBin, "postgres") + " \"$@\"; fi\n"
			err = os.WriteFile(filepath.Join(fake, "postgres"), []byte(script), 0o755)
		} else {
			err = os.Symlink(filepath.Join(real.PostgresBin, p.Name()), filepath.Join(fake, p.Name()))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	// The running server has already read its version file.
	version := filepath.Join(n.Postgres.DataDir, "PG_VERSION")
	if err := os.WriteFile(version, []byte("16\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := os.WriteFile(version, fmt.Appendln(nil, config.InstalledPostgres()), 0o600); err != nil {
			t.Fatal(err)
		}
	}()
	withConfig(t, n, func(text string) string { return replaceLine(text, "bin_dir:", "  bin_dir: "+fake) }, func() {
		joins(g.join(t, n.Name, g.token(t, "node1"), "node1"))
	})
}

// joinWithoutToken checks that a manager looks at the token first. A stranger learns nothing about
// the cluster, gets no certificate request verified, and cannot choose what is read from Consul.
func (v *portClients) joinWithoutToken(t *testing.T) {
	open := clusterJSON[struct{ ID string }](t, v.g, "node1", "token", "create").ID
	csr, err := certs.Dir(t.TempDir()).Request("node9", "127.40.35.99")
	if err != nil {
		t.Fatal(err)
	}
	runner := func(name, address, version string) cluster.Node {
		return cluster.Node{Name: name, Address: address, Kind: cluster.Runner, Version: version}
	}
	for name, r := range map[string]api.JoinRequest{
		"a broken certificate request": {TokenID: open, Node: runner("node9", "127.40.35.99", version), CSR: []byte("x")},
		"another version":              {TokenID: open, Node: runner("node9", "127.40.35.99", "v0")},
		"a member's address":           {TokenID: open, Node: runner("node9", v.target.Address, version)},
		"a path as the token's ID":     {TokenID: "../../agent/self", Node: runner("node9", "127.40.35.99", version), CSR: csr},
	} {
		_, err := api.NewClient(v.anonymous).Join(limited(t), v.target.Address+":8009", r)
		var refused *api.Error
		if !errors.As(err, &refused) || refused.Code != api.CodeToken {
			t.Errorf("%s: %v", name, err)
		}
	}
}

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/test/rig"
)

// TestStorage gives a node's database and Consul their own disks, and lets them fill up and hang.
// It needs root.
func TestStorage(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Log("not root: the check of the disk is left to the tests of checkrunner")
		return
	}
	g := startCluster(t, "s", "127.65.1.11", 3)
	before := g.waitHealthy(t, "node1", 3)
	node := before.Standbys()[1]
	disk, consulDisk := filepath.Dir(g.node(t, node).Postgres.DataDir), config.Paths(g.node(t, node).Root).ConsulData()
	g.mustDev(t, "kill", node)
	g.ownDisk(t, node, disk)
	g.ownDisk(t, node, consulDisk)
	g.mustDev(t, "start", node)
	g.waitHealthy(t, "node1", 3)
	for _, scenario := range []struct {
		name string
		run  func(*testing.T, *testCluster, string, string)
	}{
		{"the active node's disk fills up", diskFills},
		{"the active node's disk hangs", diskHangs},
	} {
		expect(t, g.cluster(t, "node1", "set-active", node), 0, node+" is the active node")
		g.waitHealthy(t, "node1", 3)
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(t, g, node, disk) }) {
			return
		}
	}
	t.Run("the disk of Consul's leader is slow", func(t *testing.T) { consulDiskIsSlow(t, g, node, consulDisk) })
	t.Run("the disk of Consul's leader hangs", func(t *testing.T) { consulDiskHangs(t, g, node, consulDisk) })
}

// run runs a command on this machine.
func run(t *testing.T, argv ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	if out, err := exec.CommandContext(ctx, argv[0], argv[1:]...).CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", argv, err, out)
	}
}

// ownDisk moves a directory of a node that is down to a separate 700 MB file system.
func (g *testCluster) ownDisk(t *testing.T, node, disk string) {
	t.Helper()
	image := filepath.Join(scratch, "disk-"+node+"-"+filepath.Base(disk))
	if err := os.WriteFile(image, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(image, 700<<20); err != nil {
		t.Fatal(err)
	}
	run(t, "mkfs.ext4", "-q", "-m", "0", image)
	if err := os.Rename(disk, disk+".moved"); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(disk, 0o755); err != nil {
		t.Fatal(err)
	}
	run(t, "mount", "-o", "loop", image, disk)
	t.Cleanup(func() {
		g.mustDev(t, "kill", node)
		run(t, "umount", disk)
		if err := os.Remove(image); err != nil {
			t.Error(err)
		}
	})
	run(t, "cp", "-a", disk+".moved/.", disk)
	run(t, "rm", "-r", disk+".moved")
}

// waitStorageFails waits until nodes get reports the expected problem with a node's disk.
func (g *testCluster) waitStorageFails(t *testing.T, from, node, says string) {
	t.Helper()
	eventually(t, "the storage check of "+node+" fails", func() error {
		n := clusterJSON[struct {
			Checks  map[string]string `json:"checks"`
			Outputs map[string]struct {
				OK     bool   `json:"ok"`
				Output string `json:"output"`
			} `json:"check_outputs"`
		}](t, g, from, "nodes", "get", node)
		if c := n.Outputs["storage"]; c.OK || !strings.Contains(c.Output, says) || n.Checks["database"] != "FAIL" {
			return fmt.Errorf("unexpected state of the node: %+v", n)
		}
		return nil
	})
}

// diskFills fills the active node's disk and makes PostgreSQL request new WAL segments. Another
// node takes over, whether the check or PostgreSQL's PANIC comes first. The full node rejoins by
// itself once it has space.
func diskFills(t *testing.T, g *testCluster, node, disk string) {
	before := g.waitHealthy(t, "node1", 3)
	from := before.Standbys()[0]
	filler := filepath.Join(disk, "filler")
	after := g.underWrites(t, func() {
		fill(t, filler)
		switchWAL(t, g.node(t, node))
		g.waitFailover(t, before)
		g.waitStorageFails(t, from, node, "")
		if r := g.cluster(t, from, "set-active", node, "--timeout", "20s"); r.code != 1 {
			t.Errorf("a node with a full disk is made active: %v", r)
		}
		if err := os.Remove(filler); err != nil {
			t.Fatal(err)
		}
	})
	if after.Active == node || after.Epoch != before.Epoch+1 {
		t.Errorf("%s is active in epoch %d, want another node in the epoch after %d", after.Active, after.Epoch, before.Epoch)
	}
}

// fill creates a file that takes all free space.
func fill(t *testing.T, file string) {
	t.Helper()
	f, err := os.Create(file)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for chunk := make([]byte, 1<<20); err == nil; {
		_, err = f.Write(chunk)
	}
	if !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
}

// switchWAL makes PostgreSQL switch WAL segments until that fails.
func switchWAL(t *testing.T, n dev.NodeInfo) {
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, n.Postgres.DSN+"?sslmode=disable")
	for range 200 {
		if err != nil {
			t.Logf("PostgreSQL says: %v", err)
			return
		}
		_, err = conn.Exec(ctx, "select pg_logical_emit_message(false, 'test', 'x'), pg_switch_wal()")
	}
	t.Error("PostgreSQL still writes WAL although its disk is full")
}

// diskHangs freezes the file system, so that writers block and cannot even be killed. The other
// nodes continue, and the hung node follows them once its disk works again.
func diskHangs(t *testing.T, g *testCluster, node, disk string) {
	before := g.waitHealthy(t, "node1", 3)
	t.Cleanup(func() { _ = exec.Command("fsfreeze", "--unfreeze", disk).Run() }) // may be thawed
	var took time.Duration
	after := g.underWrites(t, func() {
		run(t, "fsfreeze", "--freeze", disk)
		began := time.Now()
		g.waitFailover(t, before)
		took = time.Since(began)
		g.waitStorageFails(t, before.Standbys()[0], node, "hangs")
		s := g.statusOf(t, before.Standbys()[0])
		if i := slices.IndexFunc(s.Nodes, func(n rig.NodeStatus) bool { return n.Name == node }); s.Nodes[i].State == "active" {
			t.Errorf("%s still reports that it is active", node)
		}
		run(t, "fsfreeze", "--unfreeze", disk)
	})
	t.Logf("another node was active after %s", took.Round(100*time.Millisecond))
	if after.Active == node || after.Epoch != before.Epoch+1 {
		t.Errorf("%s is active in epoch %d, want another node in the epoch after %d", after.Active, after.Epoch, before.Epoch)
	}
}

// leadConsul moves Consul's leader to a standby, and thaws its disk after the test.
func (g *testCluster) leadConsul(t *testing.T, node, disk string) rig.Status {
	t.Helper()
	before := g.waitHealthy(t, "node1", 3)
	reg := valueOf(g.host(t, before.Active).Registry())(t)
	defer reg.Close()
	eventually(t, node+" has Consul's leader", func() error {
		if _, leader := g.raftPeers(t, node); leader != node {
			return errors.Join(fmt.Errorf("%s has it", leader), reg.Raft.Transfer(limited(t), node))
		}
		return nil
	})
	t.Cleanup(func() { _ = exec.Command("fsfreeze", "--unfreeze", disk).Run() }) // may be thawed
	return before
}

// consulDiskIsSlow lets each write of Consul's leader take a second. Taking the lock would then use
// up the whole lease, so the leader must yield.
func consulDiskIsSlow(t *testing.T, g *testCluster, node, disk string) {
	before, priority := g.leadConsul(t, node, disk), 100
	eventually(t, "another server is Consul's leader", func() error {
		run(t, "fsfreeze", "--freeze", disk)
		thaw := exec.Command("sh", "-c", `sleep 1.2; fsfreeze --unfreeze "$0"`, disk)
		must(t, thaw.Start())
		priority++
		g.cluster(t, before.Active, "options", "set", fmt.Sprint("priority=", priority)) // any write
		must(t, thaw.Wait())
		if _, leader := g.raftPeers(t, node); leader == node {
			return errors.New("it has not yielded")
		}
		return nil
	})
}

// consulDiskHangs freezes the disk of Consul's leader. Raft's heartbeats need no disk, so the other
// servers would never replace it, and no failover would be possible.
func consulDiskHangs(t *testing.T, g *testCluster, node, disk string) {
	before := g.leadConsul(t, node, disk)
	g.underWrites(t, func() {
		run(t, "fsfreeze", "--freeze", disk)
		began := time.Now()
		g.mustDev(t, "kill", before.Active, "postgres")
		eventually(t, "a node is active again", func() error {
			if s, r := g.tryStatus(t, before.Active); s.Active == "" || s.Epoch <= before.Epoch {
				return errors.New(r.String())
			}
			return nil
		})
		t.Logf("a node was active after %s", time.Since(began).Round(100*time.Millisecond))
		run(t, "fsfreeze", "--unfreeze", disk)
	})
}

// tryStatus returns a node's cluster status, if the node answers.
func (g *testCluster) tryStatus(t *testing.T, from string) (s rig.Status, r result) {
	t.Helper()
	r = g.cluster(t, from, "status", "--json")
	_ = json.Unmarshal([]byte(r.out), &s) // the caller notices missing fields
	return s, r
}

// statusOf returns a node's cluster status. It fails the test if no node is active.
func (g *testCluster) statusOf(t *testing.T, from string) rig.Status {
	t.Helper()
	return clusterJSON[rig.Status](t, g, from, "status")
}

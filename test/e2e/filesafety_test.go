package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

const notesFolder = "/var/lib/notes/files"

// TestFiles tries to lose files. It does not run in parallel with other clusters, because it loads
// the disk that they all share.
func TestFiles(t *testing.T) {
	g := startCluster(t, "fs", "127.40.77.11", 3)
	for _, scenario := range []struct {
		name string
		play func(*testing.T, *testCluster)
	}{
		{"a file is written on a standby", strayFile},
		{"a hand-over right after uploads", handOverAfterUploads},
		{"a hand-over waits for files", handOverWaits},
		{"a removal by mistake and on purpose", massRemoval},
		{"an earlier version is restored", restoreVersion},
		{"an upload that was waited for", waitForUpload},
		{"a node that lacks files becomes active", activeLacksFiles},
		{"the active node is removed right after uploads", removeAfterUploads},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.play(t, g) }) {
			return
		}
	}
}

// files runs understudy files on a node.
func (g *testCluster) files(t *testing.T, node string, args ...string) result {
	t.Helper()
	return understudy(t, filepath.Join(bin, "understudy"), append([]string{"--root", filepath.Join(g.dir, node), "files"}, args...)...)
}

// uploads are n files in a directory, each with its own content.
type uploads struct {
	g   *testCluster
	dir string
	n   int
}

func (u uploads) path(node string) string { return filepath.Join(u.g.dir, node, notesFolder, u.dir) }

func (g *testCluster) upload(t *testing.T, node, dir string, n int) uploads {
	t.Helper()
	u := uploads{g, dir, n}
	err := os.MkdirAll(u.path(node), 0o755)
	for i := 0; i < n && err == nil; i++ {
		err = os.WriteFile(fmt.Sprintf("%s/%d", u.path(node), i), fmt.Append(nil, dir, i), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	return u
}

func (u uploads) missingOn(nodes ...string) error {
	for _, node := range nodes {
		missing := 0
		for i := range u.n {
			if text, _ := os.ReadFile(fmt.Sprintf("%s/%d", u.path(node), i)); string(text) != fmt.Sprint(u.dir, i) {
				missing++
			}
		}
		if missing > 0 {
			return fmt.Errorf("%s lacks %d of the %d files in %s", node, missing, u.n, u.dir)
		}
	}
	return nil
}

func (u uploads) checkOn(t *testing.T, nodes ...string) {
	t.Helper()
	if err := u.missingOn(nodes...); err != nil {
		t.Fatal(err)
	}
}

func (u uploads) waitOn(t *testing.T, nodes ...string) {
	t.Helper()
	eventually(t, "the files arrive", func() error { return u.missingOn(nodes...) })
}

// waitForOutput waits until an understudy cluster command prints a text.
func (g *testCluster) waitForOutput(t *testing.T, node, text string, args ...string) {
	t.Helper()
	eventually(t, "the output has "+text, func() error {
		if r := g.cluster(t, node, args...); !strings.Contains(r.out, text) {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
}

// freezeFileSync stops file-sync on a node until the returned function is called.
func (g *testCluster) freezeFileSync(t *testing.T, node string) (thaw func()) {
	pid := g.node(t, node).Pids["file-sync"]
	kill(t, pid, syscall.SIGSTOP)
	thaw = sync.OnceFunc(func() { _ = syscall.Kill(pid, syscall.SIGCONT) })
	t.Cleanup(thaw)
	return thaw
}

func handOverAfterUploads(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	next := s.Standbys()[0]
	u := g.upload(t, s.Active, "fresh", 51)
	expect(t, g.cluster(t, s.Active, "set-active", next), 0)
	u.checkOn(t, next)
}

func handOverWaits(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	next := s.Standbys()[0]
	thaw := g.freezeFileSync(t, next)
	u := g.upload(t, s.Active, "late", 20)
	g.waitForOutput(t, s.Active, next+" lacks 20 files (110 B); the oldest change", "nodes", "list")
	expect(t, g.cluster(t, s.Active, "set-active", "--timeout", "6s", next), 4, next+" lacks 20 files", "--skip-files")
	g.waitForOutput(t, s.Active, next+" lacks 20 files", "events")
	if now := g.activeNow(t, s.Active); now != s.Active {
		t.Fatalf("%s is active after a hand-over that timed out", now)
	}
	expect(t, g.cluster(t, s.Active, "set-active", "--skip-files", next), 0)
	early := g.upload(t, next, "early", 5) // file-sync does not know yet that its node is active
	thaw()
	u.waitOn(t, "node1", "node2", "node3")
	early.waitOn(t, "node1", "node2", "node3")
}

func massRemoval(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	other := s.Standbys()[0]
	u := g.upload(t, s.Active, "project-\xe4/docs", 60)
	remove := func() {
		expect(t, g.files(t, other, "wait", "--standbys", "2"), 0)
		if err := os.RemoveAll(filepath.Dir(u.path(s.Active))); err != nil {
			t.Fatal(err)
		}
		g.waitForOutput(t, other, "the removal of 60 files from "+notesFolder+" is held", "status")
		u.checkOn(t, s.Standbys()...)
	}
	remove()
	g.waitForOutput(t, other, "understudy files refuse "+notesFolder, "events")
	expect(t, g.cluster(t, s.Active, "nodes", "remove", other), 1, "is held, and "+other+" may have the only copy")
	expect(t, g.files(t, other, "refuse", notesFolder), 0, "60 files", "understudy files versions "+notesFolder)
	u.waitOn(t, s.Active)
	remove()
	expect(t, g.files(t, other, "confirm", notesFolder), 0, "60 files")
	expect(t, g.files(t, other, "wait", "--standbys", "2"), 0)
	if _, err := os.Stat(u.path(other)); err == nil {
		t.Error("a confirmed removal has not reached the standby")
	}
	expect(t, g.files(t, other, "restore", notesFolder+"/"+u.dir), 0, "60 files restored")
	expect(t, g.files(t, other, "restore", notesFolder+"/"+u.dir), 0, "0 files restored")
	u.waitOn(t, "node1", "node2", "node3")
}

func restoreVersion(t *testing.T, g *testCluster) {
	active, path := g.waitHealthy(t, "node1", 3).Active, notesFolder+"/report"
	var times []string
	for _, text := range []string{"first", "second", "third"} {
		g.writeFile(t, active, "report", text)
		expect(t, g.files(t, active, "wait", "--standbys", "2"), 0)
		times = append(times, time.Now().Format(time.RFC3339Nano))
	}
	expect(t, g.files(t, active, "versions", path), 0, "5 B", "6 B", path)
	expect(t, g.files(t, active, "restore", path, "--at", times[0]), 0, "overwrote "+path+"\n1 file restored")
	g.waitForFile(t, "report", "first", "node1", "node2", "node3")
	expect(t, g.files(t, active, "restore", path), 0, "1 file restored")
	g.waitForFile(t, "report", "third", "node1", "node2", "node3")
	expect(t, g.files(t, active, "restore", path, "--at", "48h"), 1, "no such version")
	expect(t, g.files(t, active, "restore", path, "--at", "noon"), 2, "is not a time")
	expect(t, g.files(t, active, "restore", "/etc/passwd"), 1, "not in a synced folder")
}

func waitForUpload(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	wait := func(node, query string, status int) {
		t.Helper()
		url := strings.TrimSuffix(g.node(t, node).StatusURL, "/status") + "/files/wait?" + query
		if code, body := get(t, url, "", ""); code != status {
			t.Fatalf("%s: %d %v, want %d", url, code, body, status)
		}
	}
	wait(s.Standbys()[0], "", 503)
	wait(s.Active, "standbys=0", 400)
	wait(s.Active, "standbys=3", 503)
	thaw := g.freezeFileSync(t, s.Standbys()[0])
	u := g.upload(t, s.Active, "confirmed", 10)
	wait(s.Active, "", 200)
	u.checkOn(t, s.Standbys()[1])
	wait(s.Active, "standbys=2&timeout=500ms", 504)
	thaw()
}

func activeLacksFiles(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	complete, behind := s.Standbys()[0], s.Standbys()[1]
	thaw := g.freezeFileSync(t, behind)
	u := g.upload(t, s.Active, "many", 3000)
	u.waitOn(t, complete)
	expect(t, g.cluster(t, complete, "nodes", "update", complete, "--options", "no_failover=true"), 0)
	g.mustDev(t, "kill", s.Active)
	g.waitForOutput(t, complete, "active    "+behind, "status")
	thaw()
	u.waitOn(t, behind, complete)
	g.waitForOutput(t, complete, "written on "+s.Active+" may be missing", "status")
	g.mustDev(t, "start", s.Active)
	g.waitHealthy(t, complete, 3)
	u.checkOn(t, "node1", "node2", "node3")
	expect(t, g.cluster(t, complete, "nodes", "update", complete, "--options", "no_failover=false"), 0)
}

func removeAfterUploads(t *testing.T, g *testCluster) {
	s := g.waitHealthy(t, "node1", 3)
	other := s.Standbys()[0]
	u := g.upload(t, s.Active, "last", 200)
	expect(t, g.cluster(t, other, "nodes", "remove", s.Active), 0)
	u.checkOn(t, g.waitHealthy(t, other, 2).Active)
}

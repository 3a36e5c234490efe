// Package e2e tests whole clusters of real components the way an operator uses them: through the
// understudy command, HTTP and SQL.
package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/programs"
	"github.com/understudy-ha/understudy/test/rig"
)

// waitTimeout is the timeout of every wait.
const waitTimeout = 60 * time.Second

var (
	scratch string // parent folder of the clusters; PostgreSQL's user can enter it
	bin     string // the binaries, built once
	version string // of the binaries
)

func TestMain(m *testing.M) {
	code, err := runAll(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

func runAll(m *testing.M) (code int, err error) {
	http.DefaultClient.Timeout = waitTimeout
	if scratch, err = os.MkdirTemp("", "e2e-"); err != nil {
		return 1, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(scratch)) }()
	if err := os.Chmod(scratch, 0o755); err != nil {
		return 1, err
	}
	bin = filepath.Join(scratch, "bin")
	if err := os.Mkdir(bin, 0o755); err != nil {
		return 1, err
	}
	if version, err = programs.Install(bin); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// limited returns a context for one call, so that a call that hangs fails its test.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 3*waitTimeout)
	t.Cleanup(cancel)
	return ctx
}

// isRefusal reports whether a call has failed for another reason than its time limit.
func isRefusal(err error) bool { return err != nil && !errors.Is(err, context.DeadlineExceeded) }

// result is how a command ended.
type result struct {
	line     string
	out, err string
	code     int // -1: by a signal
}

func (r result) String() string {
	return fmt.Sprintf("understudy %s: exit code %d\n%s%s", r.line, r.code, r.out, r.err)
}

// understudy runs the given binary and waits for it to exit.
func understudy(t *testing.T, binary string, args ...string) result {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 3*waitTimeout)
	defer cancel()
	command := exec.CommandContext(ctx, binary, args...)
	command.WaitDelay = waitTimeout // a child may keep the pipes open
	return resultOf(t, command, args)
}

// resultOf runs a command that starts understudy with args, and waits for it to exit.
func resultOf(t *testing.T, command *exec.Cmd, args []string) result {
	t.Helper()
	var out, stderr bytes.Buffer
	command.Stdout, command.Stderr = &out, &stderr
	err := command.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatalf("understudy %s: %v", strings.Join(args, " "), err)
	}
	return result{strings.Join(args, " "), out.String(), stderr.String(), command.ProcessState.ExitCode()}
}

// testCluster is the nodes of one folder: a cluster, or hosts that are to become one.
type testCluster struct {
	dir   string
	nodes []dev.NodeInfo
}

func (g *testCluster) dev(t *testing.T, args ...string) result {
	t.Helper()
	return understudy(t, filepath.Join(bin, "understudy"), append([]string{"dev", args[0], "--dir", g.dir}, args[1:]...)...)
}

// mustDev is like dev, but fails the test on error.
func (g *testCluster) mustDev(t *testing.T, args ...string) string {
	t.Helper()
	r := g.dev(t, args...)
	if r.code != 0 {
		t.Fatal(r)
	}
	return r.out
}

// startCluster creates a cluster of n managers that is taken down with the test.
func startCluster(t *testing.T, name, firstAddress string, n int, more ...string) *testCluster {
	t.Helper()
	g := &testCluster{dir: filepath.Join(scratch, name)}
	g.cleanUpWith(t)
	g.mustDev(t, append([]string{"up", "--detach", "--nodes", strconv.Itoa(n), "--first-address", firstAddress}, more...)...)
	g.refreshInfo(t)
	return g
}

// installHosts creates n installed hosts that do not form a cluster yet.
func installHosts(t *testing.T, name, network string, n int) *testCluster {
	t.Helper()
	g := &testCluster{dir: filepath.Join(scratch, name)}
	g.cleanUpWith(t)
	c, err := dev.FindBinaries(bin)
	if err != nil {
		t.Fatal(err)
	}
	c.Dir = g.dir
	for i := range n {
		node := "node" + strconv.Itoa(i+1)
		c.Nodes = append(c.Nodes, dev.Node{Name: node, Address: network + strconv.Itoa(11+i), Root: filepath.Join(g.dir, node)})
	}
	if err := os.Mkdir(g.dir, 0o755); err != nil {
		t.Fatal(err)
	}
	text, err := json.Marshal(c)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(g.dir, "dev.json"), text, 0o644); err != nil {
		t.Fatal(err)
	}
	for _, n := range c.Nodes {
		if err := c.Install(t.Context(), n); err != nil {
			t.Fatal(err)
		}
		g.mustDev(t, "start", n.Name)
	}
	g.refreshInfo(t)
	return g
}

// cleanUpWith takes everything down when the test ends, and checks that no process is left. After
// a failure it prints an excerpt of the logs, and the path of the full logs.
func (g *testCluster) cleanUpWith(t *testing.T) {
	t.Cleanup(func() {
		if t.Failed() {
			logs := g.dev(t, "logs", "--lines", "400").out
			file := filepath.Join("../..", "bin", "failed", filepath.Base(g.dir)+".log")
			err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(logs), 0o644))
			t.Logf("%sthe whole logs: %s (%v)", summarizeLogs(logs), file, err)
		}
		var info dev.Info
		_ = json.Unmarshal([]byte(g.dev(t, "info", "--json").out), &info)
		if r := g.dev(t, "down"); r.code != 0 {
			t.Error(r)
		}
		for _, n := range info.Nodes {
			for name, pid := range n.Pids {
				if alive(pid) {
					t.Errorf("%s of %s (process %d) still runs after 'dev down'", name, n.Name, pid)
				}
			}
		}
		if _, err := os.Stat(g.dir); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s still exists after 'dev down': %v", g.dir, err)
		}
	})
}

// summarizeLogs returns the cluster's latest events in the order of time, and then each log's
// latest distinct warnings and errors. Long test output may be truncated, so the events come first.
func summarizeLogs(logs string) string {
	const mostEvents, mostWarnings = 40, 10
	var events []string
	warnings := map[string][]string{}
	for line := range strings.Lines(logs) {
		line = strings.TrimSuffix(line[:min(len(line), 400)], "\n")
		switch words := strings.Fields(line); {
		case len(words) < 3:
		case words[1] == "cluster": // it repeats the logs of all daemons
			if strings.Contains(line, " event=") {
				events = append(events, line)
			}
		case warningLine.MatchString(line):
			log := words[0] + " " + words[1]
			isRepeated := func(old string) bool { return digits.ReplaceAllString(old, "") == digits.ReplaceAllString(line, "") }
			warnings[log] = append(slices.DeleteFunc(warnings[log], isRepeated), line)
		}
	}
	slices.SortStableFunc(events, func(a, b string) int { return strings.Compare(strings.Fields(a)[2], strings.Fields(b)[2]) })
	lines := events[max(0, len(events)-mostEvents):]
	for _, log := range slices.Sorted(maps.Keys(warnings)) {
		lines = append(lines, warnings[log][max(0, len(warnings[log])-mostWarnings):]...)
	}
	return strings.Join(lines, "\n") + "\n"
}

var (
	warningLine = regexp.MustCompile(`(level=|\[)(WARN|ERROR)|FATAL|PANIC|ERROR:|panic:|HINT:|DETAIL:`)
	digits      = regexp.MustCompile("[0-9]+")
)

func alive(pid int) bool {
	stat, err := procs.Stat(pid)
	return err == nil && stat.State != "Z"
}

// refreshInfo reads dev info.
func (g *testCluster) refreshInfo(t *testing.T) dev.Info {
	t.Helper()
	var info dev.Info
	if err := json.Unmarshal([]byte(g.mustDev(t, "info", "--json")), &info); err != nil {
		t.Fatal(err)
	}
	g.nodes = info.Nodes
	return info
}

func (g *testCluster) node(t *testing.T, name string) dev.NodeInfo {
	t.Helper()
	for _, n := range g.refreshInfo(t).Nodes {
		if n.Name == name {
			return n
		}
	}
	t.Fatalf("there is no node %s", name)
	return dev.NodeInfo{}
}

// cluster runs understudy cluster as an operator on a node would.
func (g *testCluster) cluster(t *testing.T, node string, args ...string) result {
	t.Helper()
	root := filepath.Join(g.dir, node)
	return understudy(t, filepath.Join(bin, "understudy"), append([]string{"--root", root, "cluster"}, args...)...)
}

// clusterJSON runs understudy cluster and decodes its JSON.
func clusterJSON[T any](t *testing.T, g *testCluster, node string, args ...string) (v T) {
	t.Helper()
	r := g.cluster(t, node, append(args, "--json")...)
	if r.code != 0 {
		t.Fatal(r)
	}
	if err := json.Unmarshal([]byte(r.out), &v); err != nil {
		t.Fatalf("%v: %v", r, err)
	}
	return v
}

// expect checks a command's exit code, and that its output contains all the words.
func expect(t *testing.T, r result, code int, words ...string) {
	t.Helper()
	if r.code != code {
		t.Errorf("got exit code %d, want %d: %v", r.code, code, r)
	}
	for _, w := range words {
		if !strings.Contains(r.out+r.err, w) {
			t.Errorf("the output lacks %q: %v", w, r)
		}
	}
	if r.code != 0 && r.err == "" {
		t.Errorf("the command failed without a message on standard error: %v", r)
	}
}

// eventually waits until check returns nil.
func eventually(t *testing.T, what string, check func() error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	if err := wait.Retry(ctx, 200*time.Millisecond, check); err != nil {
		t.Fatalf("timed out waiting until %s: %v", what, err)
	}
}

// waitHealthy waits until a node reports a healthy cluster with the given number of members.
func (g *testCluster) waitHealthy(t *testing.T, from string, members int) (s rig.Status) {
	t.Helper()
	eventually(t, "the cluster is healthy", func() error {
		r := g.cluster(t, from, "status", "--json")
		s = rig.Status{}
		if err := json.Unmarshal([]byte(r.out), &s); err != nil {
			return fmt.Errorf("%v", r)
		}
		problems := rig.Problems(s)
		if members == 1 {
			problems = withoutEmptySyncSet(problems)
		}
		if len(s.Nodes) != members {
			problems = append(problems, fmt.Sprintf("%d members, want %d", len(s.Nodes), members))
		}
		if len(problems) > 0 {
			return errors.New(strings.Join(problems, "; "))
		}
		return nil
	})
	return s
}

// withoutEmptySyncSet removes the problem that is expected in a single-node cluster.
func withoutEmptySyncSet(problems []string) (rest []string) {
	for _, a := range problems {
		if a != "the sync set is 0 of []" {
			rest = append(rest, a)
		}
	}
	return rest
}

// kill sends a signal to one process of a cluster.
func kill(t *testing.T, pid int, sig syscall.Signal) {
	t.Helper()
	if err := syscall.Kill(pid, sig); err != nil {
		t.Fatal(err)
	}
}

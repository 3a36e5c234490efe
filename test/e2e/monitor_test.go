package e2e

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// watched is a cluster with channels for its alerts, and with users.
type watched struct {
	*testCluster
	*inbox
}

const secret = "correct horse battery"

// TestMonitor runs the scenarios for alerts, metrics, the dashboard and remote commands.
func TestMonitor(t *testing.T) {
	t.Parallel()
	// A browser and Prometheus share the processors with the nodes, so this is a slow host.
	g := startCluster(t, "mon", "127.66.18.11", 3, "--options", "minority_after=3s", "--options", "check_ttl_multiplier=3")
	g.waitHealthy(t, "node1", 3)
	w := watched{g, g.addChannels(t)}
	expect(t, g.withInput(t, nil, secret, "--root", g.dir+"/node1", "users", "set", "anna", "--role", "operator", "--ask-password"), 0, "anna can sign in as operator")
	expect(t, g.withInput(t, nil, secret, "--root", g.dir+"/node2", "users", "set", "vic", "--ask-password"), 0, "as viewer")
	for _, scenario := range []struct {
		name string
		run  func(watched, *testing.T)
	}{
		{"all is well", watched.allIsWell},
		{"a standby dies", watched.standbyDies},
		{"settings", watched.changeSettings},
		{"the dashboard", watched.useDashboard},
		{"a profile", watched.useProfile},
		{"a minority", watched.minority},
		{"daemons are killed", watched.killDaemons},
		{"logs", watched.readLogs},
	} {
		if !t.Run(scenario.name, func(t *testing.T) { scenario.run(w, t) }) {
			return
		}
	}
	g.checkNoACLDenials(t, "node1", "node2", "node3")
}

// With two hosts, one hung disk keeps Consul from storing anything, although it answers reads.
// It needs root.
func TestMonitorReportsAHungDisk(t *testing.T) {
	t.Parallel()
	g := startCluster(t, "hung", "127.66.20.11", 2, "--options", "check_ttl_multiplier=3")
	g.waitHealthy(t, "node1", 2)
	disk := config.Paths(g.node(t, "node1").Root).State
	g.mustDev(t, "kill", "node2")
	g.mustDev(t, "kill", "node1")
	g.ownDisk(t, "node1", disk)
	g.mustDev(t, "start", "node1")
	g.mustDev(t, "start", "node2")
	g.waitHealthy(t, "node1", 2)
	expect(t, g.cluster(t, "node1", "set-active", "node1"), 0)
	g.waitHealthy(t, "node1", 2)
	w := watched{g, g.addChannels(t)}
	waitConsul := func(want bool) {
		t.Helper()
		eventually(t, fmt.Sprintf("both monitors report has_consul=%t", want), func() error {
			for _, n := range g.nodes {
				v, err := statefile.Read[cluster.Vitals](config.Paths(n.Root).Vitals())
				if err != nil || len(v.Channels) == 0 || v.HasConsul != want {
					return fmt.Errorf("%s reports %+v: %v", n.Name, v, err)
				}
			}
			return nil
		})
	}
	waitConsul(true)

	t.Cleanup(func() { _ = exec.Command("fsfreeze", "--unfreeze", disk).Run() }) // may be thawed
	run(t, "fsfreeze", "--freeze", disk)
	began := time.Now()
	waitConsul(false)
	mail := w.waitMail(t, "CRITICAL", "cannot use Consul")
	t.Logf("after %s: %s", mail.at.Sub(began).Round(time.Second), mail.text)

	run(t, "fsfreeze", "--unfreeze", disk)
	w.waitMail(t, "cleared: ", "cannot use Consul")
	g.waitHealthy(t, "node1", 2)
}

// withInput runs understudy with more environment variables, and with a line on standard input.
func (g *testCluster) withInput(t *testing.T, env []string, line string, args ...string) result {
	t.Helper()
	command := exec.CommandContext(limited(t), filepath.Join(bin, "understudy"), args...)
	command.Env, command.Stdin = append(os.Environ(), env...), strings.NewReader(line+"\n")
	return resultOf(t, command, args)
}

// waitCheck waits until 'cluster check' prints one line with the words, and exits with code.
func (g *testCluster) waitCheck(t *testing.T, node string, code int, words ...string) {
	t.Helper()
	eventually(t, fmt.Sprintf("'cluster check' exits with %d", code), func() error {
		r := g.cluster(t, node, "check")
		if r.code != code || strings.Count(r.out, "\n") != 1 || r.err != "" || !containsAll(r.out, words...) {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
}

func containsAll(text string, words ...string) bool {
	return !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) })
}

func (w watched) allIsWell(t *testing.T) {
	w.waitCheck(t, "node2", 0, "UNDERSTUDY OK: node1 is active", "standbys=2 commit_copies=2")
	if r := understudy(t, filepath.Join(bin, "understudy"), "--root", t.TempDir(), "cluster", "check"); r.code != 3 || !strings.HasPrefix(r.out, "UNDERSTUDY UNKNOWN: ") {
		t.Errorf("on a host without a cluster: %v", r)
	}
	w.waitCheck(t, "node3", 0, "UNDERSTUDY OK")
	expect(t, w.command(t, "node3", "doctor"), 0, "ok        this host's daemons run", "ok        a standby has the commits")
	expect(t, w.command(t, "node2", "alerts", "test"), 0, "ok      hook ", "ok      mail", "ok      webhook 1")
	w.waitMail(t, "this is a test of the alerts from node2")
	w.waitHook(t, "Test node1 node2")
	w.hasLeft.Store(true)
	expect(t, w.command(t, "node2", "alerts", "test"), 1, "FAILED  mail", "no such mailbox")
	for path, want := range map[string][2]int{
		"/primary": {200, 503}, "/read-write": {200, 503}, "/read-only": {200, 200}, "/replica?lag=10MB": {503, 200},
		"/liveness": {200, 200}, "/readiness": {200, 200},
	} {
		for i, node := range []string{"node1", "node2"} {
			if code, _ := get(t, "http://"+w.address(t, node)+":8008"+path, "", ""); code != want[i] {
				t.Errorf("%s on %s answers %d, want %d", path, node, code, want[i])
			}
		}
	}
}

func (w watched) standbyDies(t *testing.T) {
	p := w.startPrometheus(t)
	w.settle(t)
	w.mustDev(t, "kill", "node3")
	w.waitCheck(t, "node1", 1, "UNDERSTUDY WARNING: node3 (", "does not answer")
	expect(t, w.command(t, "node2", "doctor"), 1, "warning   node3 (", "systemctl status understudy-handler-runner")
	w.waitMail(t, "WARNING: node3", "node1 is active now")
	w.waitHook(t, "StandbyOffline node1 node3")
	w.waitWebhook(t, "node3 (")
	p.waitFor(t, `ALERTS{alertname="UnderstudyMemberDown",member="node3"}`)
	p.waitFor(t, `ALERTS{alertname="UnderstudyNoData"}`)

	w.mustDev(t, "start", "node3")
	w.waitMail(t, "cleared: node3")
	w.waitHook(t, "ClearAlarm node1 node3")
	eventually(t, "the history has both", func() error {
		if r := w.cluster(t, "node2", "events"); !containsAll(r.out, "alarm     warning: node3 (", "cleared   cleared: node3 (") {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	w.waitHealthy(t, "node1", 3)
	expect(t, w.cluster(t, "node1", "set-active", "node2"), 0)
	w.waitHook(t, "ManualSwitch node2 node1")
	p.waitFor(t, `understudy_failover_step_duration_seconds_count{node="node2",step="promoted"} == 1`)
	p.checkGrafana(t)
}

func (w watched) changeSettings(t *testing.T) {
	before := w.waitHealthy(t, "node1", 3)
	set := func(args ...string) result {
		return w.command(t, "node1", append([]string{"postgres", "set"}, args...)...)
	}
	expect(t, set("work_mem=much"), 1, "invalid value")
	expect(t, set("shared_buffers=7TB"), 1, "could not map anonymous shared memory")
	for _, refused := range []string{"no_such=1", "fsync=off", "archive_command=id", "log_line_prefix=x", "default_transaction_isolation=serializable"} {
		expect(t, set(refused), 1, "is not a setting for tuning or logging")
	}
	expect(t, set("max_connections=10"), 1, "cannot be lowered")
	expect(t, set("--dry-run", "work_mem=16MB"), 0, "work_mem: default -> 16MB", "Nothing was changed")
	want := func(setting, value string) {
		t.Helper()
		for _, n := range w.nodes {
			if got, err := w.query(t, n.Name, "show "+setting); got != value {
				t.Errorf("%s is %q on %s, want %s: %v", setting, got, n.Name, value, err)
			}
		}
	}
	want("work_mem", "4MB")
	expect(t, set("work_mem=16MB", "max_connections=300"), 0, "(pending restart)")
	want("work_mem", "16MB")
	expect(t, w.cluster(t, "node3", "nodes", "list"), 0, "Pending restart on node2, for max_connections")
	after := w.underWrites(t, func() {
		expect(t, w.command(t, "node1", "postgres", "restart"), 0, "restart PostgreSQL on node3", "hand over from "+before.Active)
	})
	if after.Epoch != before.Epoch+1 {
		t.Errorf("the epoch went from %d to %d, want one hand-over", before.Epoch, after.Epoch)
	}
	want("max_connections", "300")
	if r := set("work_mem="); r.code != 0 || strings.Contains(r.out, "pending") || strings.Contains(r.out, "work_mem") {
		t.Errorf("after the restart and the removal: %v", r)
	}
	want("work_mem", "4MB")
	expect(t, w.cluster(t, "node3", "events"), 0, "PostgreSQL's work_mem: 16MB -> default, by ")

	expect(t, set("max_slot_wal_keep_size=100TB"), 0)
	w.waitDoctor(t, "node2", "advice    the database's disk has room for", "may keep 104858624 MB")
	expect(t, set("max_slot_wal_keep_size="), 0)
}

// useProfile runs commands from a machine that is not a member, also after the node that it was
// given has died.
func (w watched) useProfile(t *testing.T) {
	before := w.waitHealthy(t, "node1", 3)
	first := before.Active
	laptop := func(user string) func(...string) result {
		env := []string{"XDG_CONFIG_HOME=" + t.TempDir(), "UNDERSTUDY_ROOT=/"}
		use := []string{"profiles", "use", "--user", user, "--ca-file", w.host(t, first).Certs.CAFile(), w.address(t, first)}
		expect(t, w.withInput(t, env, "wrong", use...), 1, "the password is wrong")
		expect(t, w.withInput(t, env, secret, use...), 0, "Commands now go to cluster")
		return func(args ...string) result { return w.withInput(t, env, "", args...) }
	}
	anna, vic := laptop("anna"), laptop("vic")
	expect(t, vic("cluster", "status"), 0, "active    "+first)
	expect(t, vic("cluster", "pause"), 1, "vic is a viewer")
	expect(t, anna("cluster", "set-active", "--allow-data-loss", "node3"), 2, "works only on a member")
	expect(t, anna("cluster", "options", "set", "--dry-run", "heal=majority"), 0, "Nothing was changed")
	expect(t, anna("cluster", "options", "set", "heal=majority"), 0)
	if r := vic("cluster", "options", "log"); !regexp.MustCompile(`anna from 127\.\S+ on ` + first + ` +heal: default -> majority`).MatchString(r.out) {
		t.Errorf("the log does not say who changed what: %v", r)
	}
	expect(t, anna("cluster", "nodes", "get", "node9"), 1, "node9 is not a member")

	w.mustDev(t, "kill", first)
	eventually(t, "the profile follows the failover", func() error {
		if r := anna("cluster", "status"); r.code != 0 || strings.Contains(r.out, "active    "+first) {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	expect(t, anna("cluster", "explain"), 0, first+" -> ")
	expect(t, w.command(t, before.Standbys()[0], "users", "remove", "vic"), 0)
	eventually(t, "vic is refused", func() error {
		if r := vic("cluster", "status"); !strings.Contains(r.err, "the password is wrong") {
			return fmt.Errorf("%v", r)
		}
		return nil
	})
	w.mustDev(t, "start", first)
	w.waitHealthy(t, first, 3)
}

// minority leaves one node. It has no Consul, and must still tell and remind.
func (w watched) minority(t *testing.T) {
	s := w.waitHealthy(t, "node1", 3)
	w.settle(t)
	for _, node := range s.Standbys() {
		w.mustDev(t, "kill", node)
	}
	w.waitServesMinority(t, s.Active)
	w.waitCheck(t, s.Active, 2, "UNDERSTUDY CRITICAL: "+s.Active+" serves a minority partition")
	waitCutOff := func(name string) {
		eventually(t, "the hook gets "+name, func() error {
			return w.findHook(func(h hookCall) bool { return h.Name == name && h.Alarm.Kind == health.CutOff })
		})
	}
	waitCutOff(alert.RaiseAlarm)
	w.waitMail(t, "CRITICAL: still: "+s.Active+" serves a minority partition")
	for _, node := range s.Standbys() {
		w.mustDev(t, "start", node)
	}
	w.waitStable(t)
	waitCutOff(alert.ClearAlarm)
}

func (w watched) readLogs(t *testing.T) {
	w.waitHealthy(t, "node1", 3)
	r := w.command(t, "node2", "logs", "--since", "1h")
	expect(t, r, 0, "  node1  level=", "  node2  level=", "  node3  level=", `msg="hook ran"`, `output="called with`)
	if lines := strings.Split(strings.TrimSpace(r.out), "\n"); !slices.IsSortedFunc(lines, func(a, b string) int { return strings.Compare(a[:23], b[:23]) }) {
		t.Error("the lines are not sorted by time")
	}
	file := filepath.Join(t.TempDir(), "logs.tar.gz")
	expect(t, w.command(t, "node2", "logs", "--archive", file), 0, "Wrote "+file)
	archive := tar.NewReader(valueOf(gzip.NewReader(bytes.NewReader(valueOf(os.ReadFile(file))(t))))(t))
	var names []string
	for h, err := archive.Next(); err != io.EOF; h, err = archive.Next() {
		names = append(names, strings.TrimPrefix(valueOf(h, err)(t).Name, "understudy-logs/"))
	}
	if want := []string{"doctor.txt", "events.json", "merged.log", "nodes/node1.log", "nodes/node2.log", "nodes/node3.log"}; !slices.Equal(names, want) {
		t.Errorf("the archive has %v, want %v", names, want)
	}
}

// checkDashboard is the check of TestPorts for the dashboard's port.
func (v *portClients) checkDashboard(t *testing.T) {
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: valueOf(v.g.host(t, "node1").Certs.ClientTLS(v.target.Address))(t)}}
	defer client.CloseIdleConnections()
	for _, call := range []string{"GET /api/members", "GET /api/updates", "POST /api/command"} {
		method, path, _ := strings.Cut(call, " ")
		request := valueOf(http.NewRequest(method, "https://"+v.target.Address+":8010"+path, strings.NewReader(`{"args":["cluster","pause"]}`)))(t)
		response := valueOf(client.Do(request))(t)
		if response.Body.Close(); response.StatusCode != http.StatusUnauthorized {
			t.Errorf("%s with a member's certificate and no password: %s", call, response.Status)
		}
	}
}

func (v *portClients) checkMonitorSocket(t *testing.T) {
	socket := filepath.Join(v.target.Root, v.port)
	_, err := api.NewSocketClient(socket).TestAlerts(limited(t))
	expectAccepted(t, "root", err)
	if os.Geteuid() == 0 {
		expectRejected(t, "another user", asUser(t, nobody, "curl", "--silent", "--show-error", "--unix-socket", socket, "http://monitor/"), "exit status 7")
	}
}

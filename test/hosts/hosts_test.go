package hosts

import (
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/test/lab"
	"github.com/understudy-ha/understudy/test/rig"
)

var prebuilt = flag.String("package", "", "the result of 'make package'; TestHosts builds an older version, and upgrades to this one")

// busy keeps TestRedmine from running while TestHosts measures outages.
var busy sync.RWMutex

// TestHosts covers the life of a cluster on lab machines, from git clone to purge. A user with sudo
// follows the guides as written. In between, the hosts suffer faults while a client writes through
// the load balancer.
func TestHosts(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	h := newHosts(t, Options{Variables: "VERSION=0.0.1 FORMATS=deb"}) // the tests of packaging cover the .rpm
	if h == nil {
		return
	}
	h.followReadme()
	must(t, h.ByName["fresh"].PowerCut(ctx))
	rest, err := h.Install(ctx)
	must(t, err)
	h.checkAdopted()
	// Beside TestRedmine, the machine can stall for longer than the default lease.
	h.setOnMembers("check_ttl_multiplier=3")
	at := 0
	for at < len(rest) && !strings.Contains(rest[at].Text, "nodes remove") {
		at++
	}
	must(t, h.Run(ctx, rest[:at]))
	h.checkLeastPrivilege("beta")
	h.checkSuperuserConfined("beta")
	h.checkMonitor()
	h.checkMountedFile()

	h.allGoDown() // which leaves the processors to TestRedmine
	busy.Lock()
	defer busy.Unlock()
	h.bootAll()
	h.setOnMembers("check_ttl_multiplier=")
	h.injectFaults()
	if h.healthy().Active != "alpha" { // the guides assume this from here on
		h.script("beta", "sudo understudy cluster set-active alpha")
	}
	must(t, h.Run(ctx, rest[at:]))
	h.checkKeysDeleted("gamma")
	h.tearDown()
	if h.Ran < 15 {
		t.Errorf("only %d blocks were run", h.Ran)
	}
}

// newHosts creates a lab that is closed with the test. For an ordinary user it checks that the
// error gives the reason, and returns nil.
func newHosts(t *testing.T, o Options) *testCluster {
	t.Helper()
	o.Tree, o.Log, o.Logf = "../..", slog.New(slog.NewTextHandler(t.Output(), nil)), t.Logf
	hosts, err := New(t.Context(), o)
	if os.Geteuid() != 0 {
		if !errors.Is(err, lab.ErrNeedsRoot) {
			t.Errorf("New as an ordinary user: got %v, want %v", err, lab.ErrNeedsRoot)
		}
		return nil
	}
	must(t, err)
	h := &testCluster{t, hosts}
	t.Cleanup(func() {
		if t.Failed() {
			h.log(latestEvents(hosts) + latestLogs(hosts)) // "make e2e" repeats the first lines
		}
		if err := h.Close(); err != nil {
			t.Error(err)
		}
	})
	return h
}

// testCluster wraps a cluster of hosts, and fails the test on any error.
type testCluster struct {
	t *testing.T
	*Hosts
}

// logf reports progress. It names no line of a test: "make e2e" finds the errors by those.
func (h *testCluster) logf(format string, args ...any) { h.log(fmt.Sprintf(format, args...)) }

func (h *testCluster) log(text string) { fmt.Fprintln(h.t.Output(), text) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (h *testCluster) script(name, text string) string {
	h.t.Helper()
	out, err := h.Script(h.t.Context(), name, text)
	must(h.t, err)
	return out
}

func (h *testCluster) waitFor(what string, ok func() error) {
	h.t.Helper()
	must(h.t, h.WaitFor(h.t.Context(), what, ok))
}

// waitForOutput repeats a command until it prints text, whatever its exit code.
func (h *testCluster) waitForOutput(name, command, text string) {
	h.t.Helper()
	h.waitFor(command+" prints "+text, func() error {
		out, err := h.Script(h.t.Context(), name, command)
		if strings.Contains(out, text) {
			return nil
		}
		return errors.Join(errors.New(out), err)
	})
}

func (h *testCluster) healthy() rig.Status { h.t.Helper(); return h.healthyAfter(rig.Status{}) }

// healthyAfter is healthy in a later epoch.
func (h *testCluster) healthyAfter(before rig.Status) rig.Status {
	h.t.Helper()
	s, err := h.Healthy(h.t.Context(), before)
	must(h.t, err)
	return s
}

// setOnMembers sets options for each member, because the guides reset those of the cluster.
func (h *testCluster) setOnMembers(options string) {
	h.t.Helper()
	for _, name := range docs.Members {
		h.script(name, "sudo understudy cluster nodes update "+name+" --options "+options)
	}
}

// followReadme follows the README on a fresh machine.
func (h *testCluster) followReadme() {
	h.t.Helper()
	must(h.t, h.Add(h.t.Context(), "fresh", 9))
	blocks, err := docs.ForHosts("../../README.md")
	must(h.t, err)
	must(h.t, h.Run(h.t.Context(), blocks))
}

// checkAdopted checks that every member has the first host's existing database, and that Debian's
// configuration of it is unchanged.
func (h *testCluster) checkAdopted() {
	h.t.Helper()
	for _, name := range docs.Members {
		if got := h.script(name, "cd /; sudo -u postgres psql --no-align --tuples-only --command='select what from before_understudy'"); got != "kept\n" {
			h.t.Errorf("%s has %q in the table from before understudy, want kept", name, got)
		}
	}
	h.script("alpha", `cd /etc/postgresql/*/main
sudo grep --recursive --quiet understudy conf.d
! sudo grep --quiet understudy postgresql.conf pg_hba.conf pg_ident.conf`)
}

// checkMonitor checks that hooks, metrics and remote commands work in the monitor's sandbox.
func (h *testCluster) checkMonitor() {
	h.t.Helper()
	h.script("beta", `printf '#!/bin/sh\necho "$1 as $(id -un)"\n' | sudo install /dev/stdin /usr/local/bin/hook
echo 'alerts: {hooks: [/usr/local/bin/hook]}' | sudo tee --append /etc/understudy/understudy.yaml
sudo systemctl restart understudy-monitor
echo long-enough-password | sudo understudy users set bea --role operator --ask-password`)
	h.waitForOutput("beta", "sudo understudy alerts test", "ok      hook")
	h.waitForOutput("alpha", "sudo understudy logs --since 10m", `output="Test as understudy"`)
	h.waitForOutput("alpha", "curl --silent http://"+network+"2:8008/metrics", `understudy_disk_free_bytes{`)
	remote := func(args string) string {
		return "curl --silent --insecure --user bea:long-enough-password https://" + network + `2:8010/api/command --data '{"args": [` + args + `]}'`
	}
	h.waitForOutput("alpha", remote(`"postgres", "set", "--dry-run", "shared_buffers=200MB"`), "Nothing was changed")
	h.waitForOutput("alpha", remote(`"doctor"`), "this host's daemons run")
	h.waitForOutput("gamma", "sudo understudy doctor", "ok        Consul, consul-watcher, check-runner and the monitor run on every node")
}

// checkMountedFile checks that file-sync, in its sandbox, notices a mount of a removed file.
func (h *testCluster) checkMountedFile() {
	h.t.Helper()
	const file = "/var/lib/notes/files/mounted"
	s := h.healthy()
	standby := s.Standbys()[0]
	h.script(s.Active, "echo old | sudo tee "+file+"; sudo understudy files wait --standbys 2")
	h.script(standby, "sudo systemd-run --unit container --service-type exec --property BindPaths="+file+":/etc/issue sleep infinity")
	h.script(s.Active, "sudo rm "+file)
	h.waitForOutput(standby, "sudo understudy files status", `has a mount of "`+file)
	h.script(standby, "sudo systemctl stop container")
	h.healthy()
}

// checkLeastPrivilege checks which users the daemons run as, and what those users are denied.
func (h *testCluster) checkLeastPrivilege(host string) {
	h.t.Helper()
	for daemon, user := range map[string]string{
		"consul": "understudy-consul", "consul-watcher": "understudy", "check-runner": "understudy",
		"file-sync": "understudy", "handler-runner": "understudy", "postgres-helper": "postgres",
		"address-keeper": "understudy-address",
		"config-helper":  "understudy", "monitor": "understudy", "backup-runner": "postgres", "job-runner": "understudy",
	} {
		if got := h.script(host, "stat --format=%U /proc/$(systemctl show --property=MainPID --value understudy-"+daemon+")"); strings.TrimSpace(got) != user {
			h.t.Errorf("%s runs as %q, want %s", daemon, got, user)
		}
	}
	for what, c := range map[string]struct{ command, says string }{
		"a unit of understudy.yaml":                  {"sudo runuser -u understudy -- systemctl --no-ask-password start notes-web.service && echo done", "done"},
		"a reset of its start limit":                 {"sudo runuser -u understudy -- systemctl --no-ask-password reset-failed notes-web.service && echo done", "done"},
		"another unit":                               {"sudo runuser -u understudy -- systemctl --no-ask-password restart dbus.service 2>&1 || true", "Access denied"},
		"another verb":                               {"sudo runuser -u understudy -- systemctl --no-ask-password reload notes-web.service 2>&1 || true", "Access denied"},
		"a transient unit with a permitted name":     {"sudo runuser -u understudy -- systemd-run --no-ask-password --unit notes-web.service true 2>&1 || true", "Access denied"},
		"a service manager of its own":               {"sudo runuser -u understudy -- sh -c 'pkcheck --action-id org.freedesktop.login1.set-self-linger --process $$; true' 2>&1", "Not authorized"},
		"a service manager, by Consul":               {"sudo runuser -u understudy-consul -- sh -c 'pkcheck --action-id org.freedesktop.login1.set-self-linger --process $$; true' 2>&1", "Not authorized"},
		"the unit files":                             {"sudo runuser -u understudy -- systemctl --no-ask-password enable notes-web.service 2>&1 || true", "Failed to enable unit"},
		"the helper, as another user of the group":   {"sudo runuser -u understudy-consul -- curl --silent --show-error --unix-socket /run/understudy-sockets/postgres-helper http://x 2>&1 || true", "connect"},
		"the CA's key, as another user of the group": {"sudo runuser -u understudy-consul -- cat /etc/understudy/cluster-ssl/ca.key 2>&1 || true", "Permission denied"},
		"the operator's token, by a daemon":          {"sudo runuser -u understudy -- cat /etc/understudy/operator.token 2>&1 || true", "Permission denied"},
		"the network, by a daemon":                   {"sudo runuser -u understudy -- ip address add 192.0.2.1/32 dev lo 2>&1 || true", "not permitted"},
		"address-keeper's process, by a daemon":      {"sudo runuser -u understudy -- bash -c 'kill -0 $(systemctl show --property=MainPID --value understudy-address-keeper)' 2>&1 || true", "not permitted"},
		"understudy.yaml, by a daemon":               {"sudo runuser -u understudy -- touch /etc/understudy/understudy.yaml 2>&1 || true", "Permission denied"},
		"the node's key, by address-keeper":          {"sudo runuser -u understudy-address -- cat /etc/understudy/cluster-ssl/node.key 2>&1 || true", "Permission denied"},
		"a daemon by hand, as the wrong user":        {"sudo runuser -u nobody -- /usr/lib/understudy/handler-runner 2>&1 || true", "permission denied"},
	} {
		if out := h.script(host, c.command); !strings.Contains(out, c.says) {
			h.t.Errorf("%s: got %q, want it to contain %q", what, out, c.says)
		}
	}
	if out := h.script("alpha", "sudo journalctl --unit understudy-handler-runner EVENT=promoted --output json"); !strings.Contains(out, `"EPOCH":"1"`) || !strings.Contains(out, `"NODE":"alpha"`) {
		h.t.Errorf("the journal's promotion entry lacks EPOCH=1 or NODE=alpha: %s", out)
	}
}

// allGoDown takes all hosts down: two cleanly, and one by a power cut.
func (h *testCluster) allGoDown() {
	h.t.Helper()
	before := h.healthy()
	ctx := h.t.Context()
	s := before.Standbys()
	// Our drop-ins must survive this. checkUnits looks again after the boot.
	units := h.postgresUnit() + " understudy-file-sync"
	if got := h.script(s[0], "sudo systemctl revert "+units+"; systemctl show --property=DropInPaths "+units); strings.Count(got, "/understudy.conf") != 2 {
		h.t.Fatalf("systemctl revert has deleted a drop-in:\n%s", got)
	}
	for _, err := range []error{h.ByName[s[0]].PowerOff(ctx), h.ByName[before.Active].PowerCut(ctx), h.ByName[s[1]].PowerOff(ctx)} {
		must(h.t, err)
	}
}

// bootAll boots the members, and waits until the cluster has recovered.
func (h *testCluster) bootAll() {
	h.t.Helper()
	for _, name := range docs.Members {
		must(h.t, h.Boot(h.t.Context(), name))
	}
	h.checkUnits(h.healthy())
}

// checkUnits checks the state of the application's units, and that each database uses the drop-in.
func (h *testCluster) checkUnits(s rig.Status) {
	h.t.Helper()
	for _, n := range s.Nodes {
		worker := "inactive"
		if n.Name == s.Active {
			worker = "active"
		}
		h.waitFor("the units of "+n.Name+" are in the expected state", func() error {
			got, err := h.Script(h.t.Context(), n.Name, "systemctl is-active "+h.postgresUnit()+" notes-web notes-worker || true; systemctl show --property=Type --value "+h.postgresUnit())
			if want := "active\nactive\n" + worker + "\nexec\n"; err == nil && got != want {
				err = fmt.Errorf("%q, want %q", got, want)
			}
			return err
		})
	}
}

// tearDown removes the standbys, tears down the cluster on the last host, and purges the package.
// Only the database remains, with Debian's configuration.
func (h *testCluster) tearDown() {
	h.t.Helper()
	h.log(h.script("alpha", "sudo understudy cluster nodes remove beta; sudo understudy cluster teardown --yes"))
	h.script("alpha", `cd /
until sudo -u postgres psql --quiet --command='select 1' >/dev/null 2>&1; do sleep 0.1; done
test "$(sudo -u postgres psql --no-align --tuples-only --command='select what from before_understudy')" = kept
! sudo grep --recursive --quiet understudy /etc/postgresql
sudo DEBIAN_FRONTEND=noninteractive apt-get purge --yes understudy
! id --name --groups nobody | grep --quiet understudy
test ! -e /etc/understudy
sudo -u postgres psql --quiet --command='insert into before_understudy values (1)'`)
}

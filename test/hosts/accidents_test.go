package hosts

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/docs"
)

// TestAccidents has the accidents that operators have, while a client writes. No acknowledged write
// may be lost.
func TestAccidents(t *testing.T) {
	h := newHosts(t, Options{Package: *prebuilt})
	if h == nil {
		return
	}
	_, err := h.Install(t.Context())
	must(t, err)
	w, stop := h.startClient()
	for _, accident := range []func(){
		h.revertActiveHost, h.mountWrongDisk, h.shutDownWhileSaving, h.stopSlowWorker,
		h.handOverBesideSlowStop, h.replacePostgres, h.restartWithTypo, h.deleteConsulData,
		h.mountLate, // the last, because its mount stays
	} {
		began := time.Now()
		accident()
		h.logf("%s is active after an accident of %.0f s", h.healthy().Active, time.Since(began).Seconds())
	}
	stop()
	h.checkNothingLost(w.Journal())
}

// revertActiveHost takes the active node back to its time as a standby, while only a node that lags
// is up beside it. Nobody may be elected until the node with the last commits is back.
func (h *testCluster) revertActiveHost() {
	ctx, beta, gamma := h.t.Context(), h.ByName["beta"], h.ByName["gamma"]
	must(h.t, beta.PowerOff(ctx))
	snapshot, err := beta.Snapshot(ctx)
	must(h.t, err)
	must(h.t, h.Boot(ctx, "beta"))
	h.healthy()
	h.script("alpha", "sudo understudy cluster set-active beta")
	h.healthy()

	must(h.t, beta.PowerCut(ctx))
	must(h.t, gamma.PowerCut(ctx))
	must(h.t, beta.Revert(ctx, snapshot))
	must(h.t, h.Boot(ctx, "beta"))
	h.waitForOutput("beta", "sudo understudy cluster status", "acknowledged commits could be lost")
	must(h.t, h.Boot(ctx, "gamma"))
}

// mountWrongDisk hides the active node's folder. A node that has the files must take over.
func (h *testCluster) mountWrongDisk() {
	const folder = "/var/lib/notes/files"
	before := h.healthy()
	h.script(before.Active, fmt.Sprintf(`echo kept | sudo tee %[1]s/upload
sudo understudy files wait --standbys 2
sudo mount --types tmpfs tmpfs %[1]s`, folder))
	h.waitFailover(before)
	h.script(before.Active, "sudo umount "+folder)
	h.healthyAfter(before)
	for _, name := range docs.Members {
		if got := h.script(name, "sudo cat "+folder+"/upload"); strings.TrimSpace(got) != "kept" {
			h.t.Errorf("the upload on %s is %q", name, got)
		}
	}
}

// mountLate boots a host whose folder's disk is slow to appear, and does not delay the boot. The
// application must wait for it, or the disk would hide what it has written meanwhile.
func (h *testCluster) mountLate() {
	const mount = "var-lib-notes-files.mount"
	standby := h.healthy().Standbys()[0]
	h.script(standby, `cd /etc/systemd/system
sudo tee slow-disk.service <<'END'
[Service]
Type=oneshot
ExecStart=/bin/sleep 15
ExecStart=-/usr/bin/understudy doctor
StandardOutput=file:/run/doctor
END
sudo tee `+mount+` <<'END'
[Unit]
DefaultDependencies=no
Wants=slow-disk.service
After=slow-disk.service
[Mount]
What=/var/lib/notes/files
Where=/var/lib/notes/files
Options=bind
[Install]
WantedBy=multi-user.target
END
sudo systemctl enable `+mount)
	must(h.t, h.ByName[standby].PowerOff(h.t.Context()))
	must(h.t, h.Boot(h.t.Context(), standby))
	h.healthy()
	h.script(standby, `at() { systemctl show --value --property "$1TimestampMonotonic" $2; }
mounted=$(at ActiveEnter `+mount+`) started=$(at InactiveExit notes-web)
echo "mounted after $mounted µs, started after $started µs"
test $started -gt $mounted
sudo grep 'handler-runner.*waits for another unit' /run/doctor`)
}

// shutDownWhileSaving shuts the active host down while its application needs a few seconds to save
// a file. The successor must have that file while the host is off.
func (h *testCluster) shutDownWhileSaving() {
	const file = "/var/lib/notes/files/saved"
	before := h.healthy()
	h.script(before.Active, `sudo mkdir /run/systemd/system/notes-web.service.d
sudo tee /run/systemd/system/notes-web.service.d/save.conf <<'END'
[Service]
ExecStopPost=/bin/sh -c 'sleep 4; echo last words > `+file+`'
END
sudo systemctl daemon-reload`)
	must(h.t, h.ByName[before.Active].PowerOff(h.t.Context()))
	h.waitFailover(before)
	h.waitForOutput(before.Standbys()[0], "sudo cat "+file, "last words")
	must(h.t, h.Boot(h.t.Context(), before.Active))
}

// stopSlowWorker stops a leader unit that ignores the signal to stop. handler-runner must
// let systemd finish the stop before it starts the unit again, or the old process stays.
func (h *testCluster) stopSlowWorker() {
	h.script(h.healthy().Active, `dropins=/run/systemd/system/notes-worker.service.d
sudo mkdir $dropins
printf '[Service]\nKillSignal=SIGCONT\n' | sudo tee $dropins/slow.conf
sudo systemctl daemon-reload
old=$(systemctl show --property=MainPID --value notes-worker)
sudo systemctl stop notes-worker
test ! -e /proc/$old
sudo rm --recursive $dropins
sudo systemctl daemon-reload`)
}

// handOverBesideSlowStop hands over while a unit that is After= PostgreSQL stops. PostgreSQL must
// stop cleanly, and start again as a standby, without waiting for that unit.
func (h *testCluster) handOverBesideSlowStop() {
	before := h.healthy()
	h.script(before.Active, `sudo systemd-run --unit slow --property After=`+h.postgresUnit()+` \
    --property KillSignal=SIGCONT --property TimeoutStopSec=infinity sleep infinity
sudo systemctl stop --no-block slow
sudo timeout 30 understudy cluster set-active `+before.Standbys()[0])
	h.healthy()
	h.script(before.Active, `test "$(systemctl is-active slow)" = deactivating
sudo systemctl kill slow`)
}

// restartWithTypo restarts the active node's daemons with an invalid understudy.yaml.
// consul-watcher must still fence that node.
func (h *testCluster) restartWithTypo() {
	before := h.healthy()
	h.script(before.Active, `echo 'servises: {}' | sudo tee --append /etc/understudy/understudy.yaml
sudo systemctl restart understudy-handler-runner understudy-check-runner understudy-consul-watcher || true`)
	h.waitFailover(before)
	h.waitForOutput(before.Active, "systemctl --quiet is-active notes-worker || echo stopped", "stopped")
	// systemd starts the killed server again, as a standby.
	h.waitForOutput(before.Active, "sudo sh -c '/usr/lib/postgresql/*/bin/pg_controldata /var/lib/postgresql/*/main'", "in archive recovery")
	h.script(before.Active, "sudo sed --in-place /^servises/d /etc/understudy/understudy.yaml")
}

// replacePostgres replaces the server's program on all hosts, as a minor upgrade does when the
// server has started again too early. Each must restart.
func (h *testCluster) replacePostgres() {
	before := h.healthy()
	for _, name := range append(before.Standbys(), before.Active) {
		h.script(name, `program=$(echo /usr/lib/postgresql/*/bin/postgres)
sudo cp --preserve $program $program.new
sudo mv $program.new $program`)
		server := "/proc/$(systemctl show --property=MainPID --value " + h.postgresUnit() + ")"
		h.waitForOutput(name, "sudo readlink "+server+"/exe | sed 's/$/;/'", "bin/postgres;")
		h.healthy()
	}
}

// deleteConsulData empties Consul on the node that has started the cluster. It must join the
// others, and not found a second Consul. Its agent has a new node ID, and is usually back before
// gossip has seen it fail.
func (h *testCluster) deleteConsulData() {
	h.script("alpha", "sudo understudy cluster set-active beta")
	h.healthy()
	h.script("alpha", `sudo systemctl stop understudy-consul
sudo find /var/lib/understudy/consul -mindepth 1 -delete
sudo systemctl start understudy-consul`)
	// Without its checks it cannot take the lock. One more check keeps its role in DNS.
	h.waitForOutput("alpha", `echo "checks: $(sudo ls --ignore='*.tmp' /var/lib/understudy/consul/checks/state | wc --lines);"`,
		fmt.Sprintf("checks: %d;", len(cluster.Checks())+1))
	h.healthy()
	h.script("alpha", "sudo understudy cluster set-active alpha")
}

package hosts

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/lab"
	"github.com/understudy-ha/understudy/test/rig"
)

// injectFaults injects faults into the hosts while a client writes through the load balancer. It
// reports the outages, and checks that no acknowledged write is lost. It upgrades the hosts to the
// prebuilt package.
func (h *testCluster) injectFaults() {
	w, stop := h.startClient()
	r := &figures{h: h, w: w}
	address := h.watchAddress()

	for range 3 {
		r.outage("PostgreSQL crashes", address.timed(h.databaseDies))
	}
	for range 3 {
		r.outage("hand-over", address.timed(h.handOver))
	}
	r.outage("hand-over, and polkit hangs", h.polkitHangs)
	for range 2 {
		r.outage("power cut", address.timed(h.powerCut(r)))
	}
	r.outage("power cut of all hosts", h.blackout)
	r.outage("reboot of the active node", address.timed(h.reboot(r)))
	r.outage("cut off", address.timed(h.cutOff("input", "output")))
	r.outage("incoming packets dropped", h.cutOff("input"))
	r.outage("outgoing packets dropped", h.cutOff("output"))
	r.outage("handler-runner frozen", address.timed(h.frozenHandler("")))
	// Consul frees the lock at once, but the address must wait for the end of the old lease.
	r.outage("frozen, and PostgreSQL crashes", h.frozenHandler(h.killPostgres()))
	r.outage("upgrade of all hosts", func(before rig.Status) { h.upgrade(before, *prebuilt) })
	r.outageWithoutFailover("new certificates", func() { h.script("beta", "sudo understudy certs rotate") })

	address.finish(r)
	h.checkAddressOfAnotherHost()
	h.checkAddressOfAnotherManager()
	stop()
	h.checkNothingLost(w.Journal())
	r.measureIdle()
	r.write()
}

// startClient sets up the load balancer, and writes through it until stop is called.
func (h *testCluster) startClient() (w *probe.Writer, stop func()) {
	ctx, cancel := context.WithCancel(h.t.Context())
	h.t.Cleanup(cancel)
	must(h.t, h.Balance(ctx))
	opening, opened := context.WithTimeout(ctx, healthyTimeout)
	defer opened()
	w, err := probe.Open(opening, probe.Options{
		Targets: []probe.Target{h.Client()}, Dial: h.Lab.Dial, Name: "client",
		Every: 10 * time.Millisecond, Connect: time.Second, Pause: 20 * time.Millisecond,
	})
	must(h.t, err)
	ended := make(chan error, 1)
	go func() { ended <- w.Run(ctx) }()
	return w, func() {
		cancel()
		must(h.t, <-ended)
	}
}

func (h *testCluster) handOver(before rig.Status) {
	h.script(before.Active, "sudo understudy cluster set-active "+before.Standbys()[0])
}

// polkitHangs freezes polkit between the stop of the leader unit and that of PostgreSQL. Debian
// 12's polkit hangs now and then by itself. The hand-over must still reach its target.
func (h *testCluster) polkitHangs(before rig.Status) {
	const dropIn = "/run/systemd/system/notes-worker.service.d/polkit.conf"
	h.script(before.Active, `printf '[Service]\nExecStopPost=+systemctl kill --signal=STOP polkit\n' | sudo install -D -m 644 /dev/stdin `+dropIn+`
sudo systemctl daemon-reload
sudo understudy cluster set-active `+before.Standbys()[1]+`
sudo rm `+dropIn+`
sudo systemctl daemon-reload
sudo systemctl kill --signal=CONT polkit`)
}

func (h *testCluster) killPostgres() string {
	return "sudo systemctl kill --kill-whom=main --signal=KILL " + h.postgresUnit()
}

// databaseDies kills the primary. Another node takes over, and the journals record it.
func (h *testCluster) databaseDies(before rig.Status) {
	h.script(before.Active, h.killPostgres())
	after := h.healthyAfter(before)
	if after.Active == before.Active || after.Epoch != before.Epoch+1 {
		h.t.Errorf("%s was active in epoch %d and %s in epoch %d, want one failover", before.Active, before.Epoch, after.Active, after.Epoch)
	}
	h.checkUnits(after)
	for node, words := range map[string]string{before.Active: "fenced", after.Active: "promoting"} {
		output := h.script(node, "sudo journalctl -u understudy-handler-runner.service --since '10 min ago'")
		if !strings.Contains(output, words) {
			h.t.Errorf("the journal of %s does not mention %s:\n%s", node, words, output)
		}
	}
}

// powerCut cuts the power of the active host and boots it again. It rejoins without any command.
func (h *testCluster) powerCut(r *figures) func(rig.Status) {
	return func(before rig.Status) {
		must(h.t, h.ByName[before.Active].PowerCut(h.t.Context()))
		h.waitFailover(before)
		h.bootFormerActive(r, before)
	}
}

// reboot checks that a clean shutdown of the active node hands over first.
func (h *testCluster) reboot(r *figures) func(rig.Status) {
	return func(before rig.Status) {
		must(h.t, h.ByName[before.Active].PowerOff(h.t.Context()))
		h.waitFailover(before)
		output := h.script(before.Standbys()[0], "sudo understudy cluster events --json --since 2m")
		if !strings.Contains(output, `"handover"`) {
			h.t.Errorf("the shutdown caused no hand-over: %s", output)
		}
		h.bootFormerActive(r, before)
	}
}

// blackout cuts the power of all hosts while the client writes.
func (h *testCluster) blackout(rig.Status) {
	for _, name := range docs.Members {
		must(h.t, h.ByName[name].PowerCut(h.t.Context()))
	}
	h.bootAll()
}

// waitFailover waits until another node is active.
func (h *testCluster) waitFailover(before rig.Status) {
	h.t.Helper()
	h.waitFor("another node is active", func() error {
		s, err := h.Status(h.t.Context(), before.Standbys()[0])
		if err == nil && (s.Active == "" || s.Active == before.Active || s.Epoch <= before.Epoch) {
			err = fmt.Errorf("%q is active in epoch %d", s.Active, s.Epoch)
		}
		return err
	})
}

// bootFormerActive boots the former active node. It must not accept writes, and must rejoin by
// itself.
func (h *testCluster) bootFormerActive(r *figures, before rig.Status) {
	h.t.Helper()
	began := time.Now()
	must(h.t, h.Boot(h.t.Context(), before.Active))
	after := h.healthyAfter(before)
	r.add("power-on to rejoined", time.Since(began))
	if after.Active == before.Active {
		h.t.Errorf("%s is active again, want it to rejoin as a standby", before.Active)
	}
	// PostgreSQL says "read-only connections" as a standby.
	if output := h.script(before.Active, "sudo journalctl --boot --unit "+h.postgresUnit()); !strings.Contains(output, "ready to accept read-only connections") || strings.Contains(output, "ready to accept connections") {
		h.t.Errorf("%s must boot as a standby and never accept writes:\n%s", before.Active, output)
	}
	h.checkUnits(after)
}

// cutOff drops the active host's packets from or to the other members, until another node is
// active.
func (h *testCluster) cutOff(chains ...string) func(rig.Status) {
	return func(before rig.Status) {
		m := h.ByName[before.Active]
		rules := "table inet cut {\n"
		for _, chain := range chains {
			// Cut off the load balancer too, because it could not detect the partition.
			rules += "chain " + chain + " { type filter hook " + chain + " priority 0; "
			if chain == "input" {
				rules += "iifname host0 drop; }\n"
			} else {
				rules += "oifname host0 drop; }\n"
			}
		}
		file := filepath.Join(h.Lab.Dir(), "cut.nft")
		must(h.t, writeText(file, rules+"}\n"))
		must(h.t, m.Network(h.t.Context(), "nft", "--file", file))
		h.waitFailover(before)
		must(h.t, m.Network(h.t.Context(), "nft", "delete", "table", "inet", "cut"))
		h.healthyAfter(before)
	}
}

// upgrade installs another version as the guides describe: the standbys one at a time, then a
// hand-over, then the former active node. The cluster keeps working while the versions differ.
func (h *testCluster) upgrade(before rig.Status, file string) {
	deb := filepath.Base(file)
	nextVersion, _, _ := strings.Cut(strings.TrimPrefix(deb, "understudy_"), "-")
	epoch := before.Epoch
	install := func(name string) {
		must(h.t, copyFile(file, h.ByName[name].Path("/home/"+lab.Admin+"/next/"+deb)))
		h.log(h.script(name, "sudo apt-get install --yes ./next/"+deb+" 2>&1"))
		if s := h.healthy(); s.Epoch != epoch {
			h.t.Errorf("the upgrade of %s caused a failover: epoch %d, want %d", name, s.Epoch, epoch)
		}
	}
	for _, name := range before.Standbys() {
		install(name)
	}
	mixed := h.script("alpha", "sudo understudy cluster nodes list")
	h.log(mixed)
	if strings.Count(mixed, nextVersion) != 2 {
		h.t.Errorf("nodes list does not show two upgraded nodes:\n%s", mixed)
	}
	h.script(before.Active, "sudo understudy cluster set-active "+before.Standbys()[0])
	epoch = h.healthyAfter(before).Epoch
	install(before.Active)
	if all := h.script("alpha", "sudo understudy cluster nodes list"); strings.Count(all, nextVersion) != 3 {
		h.t.Errorf("nodes list does not show three upgraded nodes:\n%s", all)
	}
}

// checkNothingLost checks that every member has every acknowledged row.
func (h *testCluster) checkNothingLost(j probe.Journal) {
	h.t.Helper()
	s := h.healthy()
	for _, name := range docs.Members {
		out := h.script(name, "cd /; sudo -u postgres psql --quiet --no-align --tuples-only --command='set search_path to notes, public' --command=\"select id from probe where writer = '"+j.Writer+"'\"")
		found := map[string]bool{}
		for id := range strings.Lines(out) {
			found[strings.TrimSpace(id)] = true
		}
		missing := slices.DeleteFunc(slices.Clone(j.Acks), func(a probe.Ack) bool { return found[fmt.Sprint(a.ID)] })
		if len(missing) > 0 {
			h.t.Errorf("%s lacks %d of %d acknowledged writes, the first %+v", name, len(missing), len(j.Acks), missing[0])
		}
	}
	h.logf("%d writes were acknowledged, %d are indeterminate; %s is active", len(j.Acks), len(j.Indeterminate), s.Active)
}

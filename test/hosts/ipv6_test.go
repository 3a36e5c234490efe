package hosts

import (
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/test/rig"
)

// TestIPv6 runs a cluster whose hosts, load balancer and client have only IPv6 addresses.
func TestIPv6(t *testing.T) {
	h := newHosts(t, Options{IPv6: true, Package: *prebuilt})
	if h == nil {
		return
	}
	_, err := h.Install(t.Context())
	must(t, err)
	w, stop := h.startClient()
	r := &figures{h: h, w: w}

	h.script("alpha", "echo over IPv6 | sudo -u notes tee /var/lib/notes/files/letter")
	for _, name := range docs.Members {
		h.waitFor("the file is on "+name, func() error {
			_, err := h.Script(t.Context(), name, "sudo grep IPv6 /var/lib/notes/files/letter")
			return err
		})
	}
	r.outage("drill", func(rig.Status) { h.log(h.script("beta", "sudo understudy cluster drill")) })
	r.outage("power cut", func(before rig.Status) {
		// After the boot the address stays tentative for 5 s, and nothing can listen on it.
		h.script(before.Active, "echo IPv6DuplicateAddressDetection=5 | sudo tee --append /etc/systemd/network/10-host0.network")
		h.powerCut(r)(before)
		if log := h.script(before.Active, "sudo journalctl --boot --unit "+h.postgresUnit()); strings.Contains(log, "could not bind") {
			t.Errorf("PostgreSQL started before its address was usable:\n%s", log)
		}
	})
	r.outage("hand-over to the host that booted", func(rig.Status) { h.script("beta", "sudo understudy cluster set-active alpha") })
	stop()
	h.checkNothingLost(w.Journal())
}

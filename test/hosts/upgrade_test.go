package hosts

import (
	_ "embed"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/test/lab"
	"github.com/understudy-ha/understudy/test/rig"
)

// The tests in this file follow docs/guides/upgrade.md, while a client writes. Only
// "make e2e-upgrade" runs them.

var (
	//go:embed testdata/trixie.sh
	trixieLayer string
	//go:embed testdata/upgraded.sh
	upgradedLayer string
)

// TestMajorUpgradeOfDebian takes the hosts from Debian 12 to 13, one after the other.
func TestMajorUpgradeOfDebian(t *testing.T) {
	h := newClusterToUpgrade(t, trixieLayer)
	if h == nil {
		return
	}
	w, stop := h.startClient()
	r := &figures{h: h, w: w}
	r.outageWithoutFailover("Debian 13 on beta", func() { h.upgradeHost("beta") })
	h.waitForCollationWarnings("beta")
	r.outageWithoutFailover("Debian 13 on gamma", func() { h.upgradeHost("gamma") })
	h.waitForCollationWarnings("beta", "gamma")
	r.outage("hand-over and reindex", func(rig.Status) { must(t, h.Run(t.Context(), h.upgradeBlocks("reindex"))) })
	r.outageWithoutFailover("Debian 13 on alpha", func() { h.upgradeHost("alpha") })
	stop()
	h.checkUpgraded(lab.Bookworm.Postgres)
	h.checkNothingLost(w.Journal())
}

// TestMajorUpgradeOfPostgres goes from PostgreSQL 15 to 17, on hosts that have come from Debian 12.
func TestMajorUpgradeOfPostgres(t *testing.T) {
	h := newClusterToUpgrade(t, trixieLayer, upgradedLayer)
	if h == nil {
		return
	}
	w, stop := h.startClient()
	r := &figures{h: h, w: w}
	h.script("alpha", "test -d /usr/lib/postgresql/17 && systemctl is-active postgresql@15-main.service")
	r.outage("PostgreSQL 17", func(rig.Status) { must(t, h.Run(t.Context(), h.upgradeBlocks("postgres"))) })
	r.outage("power cut afterwards", h.cutAndBoot)
	stop()
	h.checkUpgraded(lab.Trixie.Postgres)
	h.checkNothingLost(w.Journal())
}

// newClusterToUpgrade returns a cluster with PostgreSQL 15, a file, and an index whose order comes
// from the C library. For an ordinary user it returns nil.
func newClusterToUpgrade(t *testing.T, layers ...string) *testCluster {
	t.Helper()
	t.Setenv(lab.ReleaseVariable, lab.Bookworm.Name)
	h := newHosts(t, Options{Package: *prebuilt})
	if h == nil {
		return nil
	}
	if *prebuilt == "" {
		t.Fatal("these machines cannot build the package; run 'make e2e-upgrade'")
	}
	for _, layer := range layers {
		must(t, h.Lab.AddLayer(t.Context(), layer, h.opts.Log))
	}
	_, err := h.Install(t.Context())
	must(t, err)
	h.script("alpha", `cd /; sudo -u postgres createdb --template=template0 --locale=en_US.UTF-8 shop
sudo -u postgres psql --dbname=shop --command="create extension amcheck; create table words (word text primary key);
	insert into words select chr(n) || n from generate_series(33, 20000) n"
echo kept | sudo -u notes tee /var/lib/notes/files/letter`)
	return h
}

// upgradeBlocks returns the blocks of one part of the guide, for machines without a network and
// without an operator who answers questions.
func (h *testCluster) upgradeBlocks(part string) []docs.Block {
	h.t.Helper()
	blocks, err := docs.ForHosts("../../docs/guides/upgrade.md")
	must(h.t, err)
	blocks = slices.DeleteFunc(blocks, func(b docs.Block) bool { return b.Attrs["upgrade"] != part })
	if len(blocks) == 0 {
		h.t.Fatalf("the guide has no block with upgrade=%s", part)
	}
	for i, b := range blocks {
		blocks[i].Text = strings.NewReplacer(
			"sudo apt-get update\n", "",
			"apt-get full-upgrade", "DEBIAN_FRONTEND=noninteractive apt-get full-upgrade --yes --option Dpkg::Options::=--force-confold",
		).Replace(b.Text)
	}
	return blocks
}

// upgradeHost upgrades a standby to Debian 13, and reboots it.
func (h *testCluster) upgradeHost(name string) {
	h.t.Helper()
	for _, b := range h.upgradeBlocks("host") {
		b.Attrs["on"] = name
		must(h.t, h.runBlock(h.t.Context(), b))
	}
	must(h.t, h.ByName[name].PowerOff(h.t.Context()))
	must(h.t, h.Boot(h.t.Context(), name))
	h.healthy()
}

// waitForCollationWarnings waits until exactly these nodes report other collations.
func (h *testCluster) waitForCollationWarnings(names ...string) {
	h.t.Helper()
	h.waitFor(fmt.Sprint("collations differ on ", names), func() error {
		out, err := h.Script(h.t.Context(), "alpha", "sudo understudy cluster nodes list")
		for _, name := range docs.Members {
			if strings.Contains(out, "Elections avoid "+name+": queries may miss rows") != slices.Contains(names, name) {
				return fmt.Errorf("not so on %s:\n%s", name, out)
			}
		}
		return err
	})
}

// checkUpgraded checks that every member runs Debian 13 and this PostgreSQL, and has the file and
// an index that is in order.
func (h *testCluster) checkUpgraded(postgres string) {
	h.t.Helper()
	h.waitForCollationWarnings()
	for _, name := range docs.Members {
		got := h.script(name, `cd /; . /etc/os-release; echo "$VERSION_CODENAME"; sudo cat /var/lib/notes/files/letter
sudo -u postgres psql --dbname=shop --no-align --tuples-only \
	--command="select current_setting('server_version_num')::int / 10000, bt_index_check('words_pkey', true)"`)
		if want := lab.Trixie.Name + "\nkept\n" + postgres + "|\n"; got != want {
			h.t.Errorf("%s: got %q, want %q", name, got, want)
		}
	}
}

// cutAndBoot cuts the power of the active host, and boots it once another node is active.
func (h *testCluster) cutAndBoot(before rig.Status) {
	must(h.t, h.ByName[before.Active].PowerCut(h.t.Context()))
	h.waitFailover(before)
	must(h.t, h.Boot(h.t.Context(), before.Active))
}

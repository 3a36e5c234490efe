package cli

import (
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A command warns if its host's certificate is not valid, and says what to do.
func TestWarnOfCertificate(t *testing.T) {
	d := certstest.FirstNode(t, "alpha", "10.0.0.1")
	for name, c := range map[string]struct {
		kind cluster.Kind
		off  time.Duration // from now
		want string
	}{
		"valid":               {cluster.Manager, 0, ""},
		"the clock is behind": {cluster.Manager, -2 * time.Hour, "Check the clock of this host."},
		"expired":             {cluster.Manager, 3 * 365 * 24 * time.Hour, "certs rotate --offline' to renew it"},
		"expired, on runner":  {cluster.Runner, 3 * 365 * 24 * time.Hour, "nodes remove alpha' on a manager"},
	} {
		var output strings.Builder
		h := &node.Host{Certs: d, Record: node.Record{Node: cluster.Node{Name: "alpha", Kind: c.kind}}}
		warnOfCertificate(&output, h, time.Now().Add(c.off))
		if got := output.String(); !strings.Contains(got, c.want) || c.want == "" && got != "" || c.want != "" && !strings.Contains(got, "alpha") {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
	var output strings.Builder
	warnOfCertificate(&output, &node.Host{Certs: d, Record: node.Record{Node: cluster.Node{Name: "beta"}}}, time.Now())
	if !strings.Contains(output.String(), "this host is beta, but has the certificate of alpha") {
		t.Errorf("another node's certificate: %q", &output)
	}
}

func TestCertsShowListsPostgres(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ours, theirs := certs.Dir(t.TempDir()), certs.Dir(t.TempDir())
	must(ours.NewCA("c1"))
	must(theirs.NewCA("c2"))
	pg := pgtest.New(t, "127.71.6.72", pgtest.Fresh)
	pair, err := ours.IssuePostgres("alpha", pg.Address, netip.Addr{})
	must(err)
	for name, text := range map[string][]byte{"server.crt": pair, "server.key": pair, "postgresql.auto.conf": []byte("ssl = on\n")} {
		must(os.WriteFile(filepath.Join(pg.DataDir, name), text, 0o600))
		pg.Own(t, filepath.Join(pg.DataDir, name))
	}
	pg.Start(t)
	issued, err := tls.X509KeyPair(pair, pair)
	must(err)

	for d, want := range map[certs.Dir]string{
		ours:   fmt.Sprintf("%.8x", sha256.Sum256(issued.Leaf.Raw)),
		theirs: "PostgreSQL on alpha: the cluster's CA has not issued",
	} {
		row := certRow{Node: "alpha"}
		row.addPostgres(t.Context(), d, cluster.Node{Kind: cluster.Manager, Address: pg.Address, Ports: cluster.Ports{Postgres: pg.Port}})
		var out strings.Builder
		printCerts(&out, []certRow{row}, time.Now())
		if got := out.String(); !strings.Contains(got, "alpha (PostgreSQL)") || !strings.Contains(got, want) {
			t.Errorf("the output lacks %q:\n%s", want, got)
		}
	}
}

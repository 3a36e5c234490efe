package membership

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/node"
)

// The process that began a renewal may end before PostgreSQL has its new certificate.
func TestUnfinishedRenewalIsRemembered(t *testing.T) {
	m := newMembers(t)
	restart := func(postgres error) Renewal {
		h := &node.Host{Certs: m.dirs["n1"], Record: node.Record{Node: m.nodes["n1"]}}
		return Renewal{Host: h, Uses: []func(context.Context) error{func(context.Context) error { return postgres }}}
	}
	if restart(nil).IsUnfinished() {
		t.Error("a renewal is unfinished before the first one")
	}
	if _, err := restart(errBroken).Renew(t.Context()); !errors.Is(err, errBroken) {
		t.Fatalf("got %v, want PostgreSQL's error", err)
	}
	if !restart(nil).IsUnfinished() {
		t.Error("the renewal is forgotten, although PostgreSQL has missed it")
	}
	must(t, restart(nil).Use(t.Context()))
	if restart(nil).IsUnfinished() {
		t.Error("the renewal is unfinished, although PostgreSQL has its certificate")
	}
}

// A copy of another host's /etc/understudy has that node's key and tokens. A new certificate would
// only hide that.
func TestAnotherNodesCertificateIsNotRenewed(t *testing.T) {
	m := newMembers(t)
	h := &node.Host{Certs: m.dirs["n1"], Record: node.Record{Node: m.nodes["n2"]}}
	_, err := Renewal{Host: h}.Renew(t.Context())
	if err == nil || !strings.Contains(err.Error(), "this host is n2, but has the certificate of n1") {
		t.Errorf("got %v; want a refusal", err)
	}
}

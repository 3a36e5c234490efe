package membership

import (
	"context"
	"errors"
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

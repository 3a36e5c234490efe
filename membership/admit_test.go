package membership

import (
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// newAdmission returns the Admitter of a new cluster, and a valid request to join it.
func newAdmission(t *testing.T, address string, kind cluster.Kind) (Admitter, api.JoinRequest) {
	t.Helper()
	ctx, now := t.Context(), time.Now()
	a := Admitter{
		Kind: cluster.Manager, Cluster: cluster.Info{ID: "c1", Schema: cluster.Schema}, Certs: certs.Dir(t.TempDir()),
		Registry: registrytest.Start(t, address).Client(), Log: slog.New(slog.DiscardHandler),
	}
	must(t, a.Certs.NewCA("c1"))
	must(t, a.Certs.NewGossipKey())
	must(t, a.Registry.Store.CreateCluster(ctx, a.Cluster))

	r := api.JoinRequest{Node: cluster.Node{Name: "r", Address: "10.0.0.2", Kind: kind}, Secrets: map[string]string{}}
	r.TokenID, r.Secret = certs.NewSecret()
	for _, holder := range registry.Holders() {
		r.Secrets[string(holder)] = registry.NewSecret()
	}
	seal, err := Seal(a.Certs, r.TokenID, r.Secret, kind)
	must(t, err)
	must(t, a.Registry.Tokens.Create(ctx, registry.Token{ID: r.TokenID, SecretHash: certs.HashSecret(r.Secret), Seal: seal, Created: now, Expires: now.Add(time.Hour)}))
	secret, err := AdmissionSecret(a.Certs, r.TokenID, r.Secret)
	must(t, err)
	must(t, a.Registry.ACL.CreateAdmission(ctx, r.TokenID, secret, time.Hour))
	r.CSR, err = certs.Dir(t.TempDir()).Request(r.Node.Name, r.Node.Address)
	must(t, err)
	return a, r
}

func TestRepeatedJoinKeepsTheRecord(t *testing.T) {
	ctx, start := t.Context(), time.Now().Add(-time.Minute)
	a, first := newAdmission(t, "127.10.14.41", cluster.Runner)
	record := func() cluster.Node {
		view, err := a.Registry.Store.View(ctx)
		must(t, err)
		return view.Nodes["r"]
	}
	_, err := a.Admit(ctx, first)
	must(t, err)
	want := record()

	again := first
	again.Node.Options = cluster.Options{"consul_raft_multiplier": "3"}
	if reply, err := a.Admit(ctx, again); err != nil || len(reply.Certificate) == 0 {
		t.Errorf("a repeated join got no certificate: %v", err)
	}
	again.Node.Ports.API = 9
	if _, err := a.Admit(ctx, again); err == nil {
		t.Error("a repeated join with other ports is accepted")
	}
	if got := record(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if events, err := a.Registry.Events.List(ctx, start); err != nil || len(events) != 1 {
		t.Errorf("got %d events and %v, want one", len(events), err)
	}

	must(t, a.Registry.Store.UpdateNode(ctx, "r", func(n *cluster.Node) error { n.Key = "ab"; return nil }))
	if _, err := a.Admit(ctx, first); err == nil {
		t.Error("a join with a key that was replaced is accepted")
	}
}

// Two hosts with a token each can both read a view that lacks their name. If both were admitted,
// they would share their policies in Consul, and a runner could get a manager's rights.
func TestConcurrentJoinCannotReplaceAMember(t *testing.T) {
	ctx := t.Context()
	a, r := newAdmission(t, "127.10.14.171", cluster.Runner)
	before, err := a.Registry.Store.View(ctx)
	must(t, err)
	manager := cluster.Node{Name: r.Node.Name, Address: r.Node.Address, Kind: cluster.Manager, Key: "aa"}
	must(t, a.add(ctx, a.Registry, before, manager))

	r.Node.Key = "bb"
	if err := a.add(ctx, a.Registry, before, r.Node); err == nil || !strings.Contains(err.Error(), "in use by another member") {
		t.Errorf("got %v, want the name refused", err)
	}
	after, err := a.Registry.Store.View(ctx)
	must(t, err)
	if got := after.Nodes[manager.Name]; !reflect.DeepEqual(got, manager) {
		t.Errorf("got %+v, want %+v", got, manager)
	}
}

// The replacement of a dead node must not join beside that node's vote.
func TestJoinWaitsForAnUnfinishedRemoval(t *testing.T) {
	const server = "127.10.14.79"
	a, r := newAdmission(t, server, cluster.Witness)
	if _, err := a.Admit(t.Context(), r); err == nil || !strings.Contains(err.Error(), "nodes remove "+server) {
		t.Fatalf("got %v, want a refusal that names the server without a member", err)
	}
	must(t, a.Registry.Store.AddNode(t.Context(), cluster.Node{Name: "m", Kind: cluster.Manager, Address: server}))
	if _, err := a.Admit(t.Context(), r); err != nil {
		t.Errorf("the same token is refused although every server has a member: %v", err)
	}
}

// A witness can write any record. The joining host passes the addresses to Consul, which would take
// this one for a cloud provider's configuration.
func TestAdmitRefusesForgedRecords(t *testing.T) {
	a, r := newAdmission(t, "127.10.14.78", cluster.Runner)
	must(t, a.Registry.Store.AddNode(t.Context(), cluster.Node{Name: "x", Kind: cluster.Runner, Address: "provider=k8s kubeconfig=/x"}))
	if reply, err := a.Admit(t.Context(), r); err == nil {
		t.Errorf("the reply has the members %+v, want an error", reply.Members)
	}
}

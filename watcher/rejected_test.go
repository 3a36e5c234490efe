package watcher

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/certs/certstest"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
)

// A node was removed while it served a minority, and the others have replaced the CA. It cannot
// read its tombstone when the network heals, so the verdict must fence it.
func TestMajorityHasAnotherCA(t *testing.T) {
	conf, err := certstest.FirstNode(t, "node1", "127.0.0.1").ServerTLS()
	if err != nil {
		t.Fatal(err)
	}
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	server.Listener = tls.NewListener(server.Listener, conf)
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	server.Start()
	defer server.Close()
	clients, err := certstest.FirstNode(t, "node3", "127.0.0.1").Clients()
	if err != nil {
		t.Fatal(err)
	}
	peer := cluster.Node{Name: "node1", Kind: cluster.Manager, Address: "127.0.0.1"}
	peer.Ports.API = server.Listener.Addr().(*net.TCPAddr).Port

	w := newWatcher(Options{Node: "node3", Prober: api.NewMemberClient("127.0.0.1", clients), Logger: slog.New(slog.DiscardHandler)})
	w.members.Voters = []cluster.Node{peer, {Name: "node2"}, {Name: "node3"}}
	w.verdict = connectivity.Resume(cluster.VerdictReport{Verdict: cluster.Minority}, time.Now(), time.Second)
	w.askPeer(t.Context(), peer)
	w.raft = raftSeen{has: cluster.No, at: time.Now()}
	if _, j := w.decide(time.Now()); j.Verdict != cluster.Isolated || !strings.Contains(j.Reason, "another CA") {
		t.Errorf("got %s (%s), want isolated", j.Verdict, j.Reason)
	}
}

// A node was removed while it served a minority. It cannot read its tombstone if the others have
// replaced the gossip key, or have given its name to another host.
func TestMajorityHasRemovedTheNode(t *testing.T) {
	dir := certstest.FirstNode(t, "node3", "127.0.0.1")
	conf, confErr := dir.ServerTLS()
	clients, clientsErr := dir.Clients()
	key, keyErr := dir.KeyID()
	if err := errors.Join(confErr, clientsErr, keyErr); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		view cluster.View
		want cluster.Verdict
	}{
		"a tombstone":  {cluster.View{Removed: map[string]cluster.Tombstone{"node3": {}}}, cluster.Isolated},
		"another host": {cluster.View{Nodes: map[string]cluster.Node{"node3": {Kind: cluster.Manager, Key: "new"}}}, cluster.Isolated},
		"no view yet":  {cluster.View{}, cluster.Undecided},
	} {
		server := httptest.NewUnstartedServer(api.Handler(api.Backend{Caller: certs.Peer, View: func() cluster.View { return c.view }}))
		server.Listener = tls.NewListener(server.Listener, conf)
		server.Start()
		t.Cleanup(server.Close)
		peer := cluster.Node{Name: "node1", Kind: cluster.Manager, Address: "127.0.0.1", Key: key}
		peer.Ports.API = server.Listener.Addr().(*net.TCPAddr).Port

		w := newWatcher(Options{Node: "node3", Prober: api.NewMemberClient("127.0.0.1", clients), Logger: slog.New(slog.DiscardHandler)})
		w.members.Voters = []cluster.Node{peer, {Name: "node3"}}
		w.verdict = connectivity.Resume(cluster.VerdictReport{Verdict: cluster.Minority}, time.Now(), time.Minute)
		w.askPeer(t.Context(), peer)
		w.raft = raftSeen{has: cluster.No, at: time.Now()}
		if _, j := w.decide(time.Now()); j.Verdict != c.want {
			t.Errorf("%s: got %s (%s), want %s", name, j.Verdict, j.Reason, c.want)
		}
	}
}

// A wrong clock, here or on the voter, does not show that this node was removed.
func TestExpiredCertificateProvesNothing(t *testing.T) {
	err := &tls.CertificateVerificationError{Err: x509.CertificateInvalidError{Reason: x509.Expired}}
	if got := resultOf(err); got != connectivity.ProbeUnknown {
		t.Errorf("got %s, want unknown", got)
	}
}

package membership

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// fakeConsul returns a client of an agent that answers each path with the result of a function.
func fakeConsul(t *testing.T, answers map[string]func() any) *registry.Client {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for prefix, answer := range answers {
			if strings.HasPrefix(r.URL.Path, prefix) {
				_ = json.NewEncoder(w).Encode(answer())
				return
			}
		}
		http.NotFound(w, r)
	}))
	t.Cleanup(server.Close)
	reg, err := registry.Open(registry.Config{Address: server.Listener.Addr().String()})
	must(t, err)
	t.Cleanup(func() { reg.Close() })
	return reg
}

// The marker file makes Consul's unit delete its data. The other of two servers needs that data
// until it has removed this one from Raft.
func TestRemovedServerStaysUntilItIsOutOfRaft(t *testing.T) {
	const self, other = "127.0.0.1:8300", "127.0.0.2:8300"
	for name, c := range map[string]struct {
		leader                 string
		outBefore, outAfter    bool // out of Raft, before and after the agent begins to leave
		wantLeaves, wantMarker bool
	}{
		"the leader removes it":   {leader: other, outAfter: true, wantLeaves: true, wantMarker: true},
		"the leader fails":        {leader: other, wantLeaves: true},
		"there is no leader":      {},
		"it is out, and rebooted": {outBefore: true, outAfter: true, wantLeaves: true, wantMarker: true},
	} {
		h, asked := managerHost(t, false)
		h.Record.Node.Kind = cluster.Witness
		must(t, h.Record.Save(h.Layout.Membership()))
		marked := func() bool { _, err := os.Stat(h.Layout.Removed()); return err == nil }
		var leaves atomic.Bool
		reg := fakeConsul(t, map[string]func() any{
			"/v1/status/leader": func() any { return c.leader },
			"/v1/status/peers": func() any {
				if c.outBefore || c.outAfter && leaves.Load() {
					return []string{other}
				}
				return []string{other, self}
			},
			"/v1/agent/leave": func() any {
				leaves.Store(true)
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				for c.outAfter && !marked() && wait.Sleep(ctx, time.Millisecond) == nil {
					continue // the agent runs on for some seconds
				}
				return nil
			},
		})
		err := Leave(t.Context(), h, reg)
		if (err == nil) != c.wantMarker || marked() != c.wantMarker || leaves.Load() != c.wantLeaves {
			t.Errorf("%s: got %v, marker %t, agent leaves %t", name, err, marked(), leaves.Load())
		}
		if _, err := os.Stat(h.Certs.CertFile()); (err != nil) != c.wantMarker {
			t.Errorf("%s: its certificate: %v", name, err)
		}
		got := asked()
		if !slices.Contains(got, "stop "+watcherUnit) || !slices.Contains(got, "start "+consulUnit) ||
			slices.Contains(got, "stop "+consulUnit) != c.wantMarker {
			t.Errorf("%s: units: %q", name, got)
		}
	}
}

func TestRemovalChecksTheQuorum(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{}}
	r, n2, server := servedRemoval(t, api.Backend{Node: reportingNode{}})
	n2.Kind = cluster.Manager
	view.Nodes["n2"] = n2
	view.Nodes["x"] = cluster.Node{Name: "x", Kind: cluster.Manager, Address: "10.0.0.3"}
	view.Nodes["y"] = cluster.Node{Name: "y", Kind: cluster.Manager, Address: "10.0.0.4"}
	peers := []map[string]any{{"Node": "n2", "Address": n2.Address + ":8300", "Voter": true}}
	stored := []cluster.Node{view.Nodes["x"], n2} // the first also answers the read of one key
	r.Registry = fakeConsul(t, map[string]func() any{
		"/v1/agent/members":               func() any { return []map[string]any{{"Name": "n2", "Status": 1}} },
		"/v1/operator/raft/configuration": func() any { return map[string]any{"Servers": peers} },
		"/v1/kv/": func() any {
			var pairs []map[string]any
			for _, n := range stored {
				value, _ := json.Marshal(n)
				pairs = append(pairs, map[string]any{"Key": "understudy/nodes/" + n.Name, "Value": value})
			}
			return pairs
		},
	})
	// The Consul of x and y has never started.
	must(t, r.checkQuorum(t.Context(), view, "x"))

	delete(view.Nodes, "y")
	peers = append(peers, map[string]any{"Node": "x", "Address": "10.0.0.3:8300"})
	wantRefusal := func(why string, meanwhile func()) {
		var last string
		err := r.Remove(t.Context(), view, "x", func(step string, _ bool, _ error) {
			if last = step; step == "hand over" {
				meanwhile()
			}
		})
		if err == nil || !strings.Contains(err.Error(), "would lose its quorum") || last != "write the tombstone" {
			t.Errorf("%s: got %v at the step %q, want a refusal of the tombstone", why, err, last)
		}
	}
	wantRefusal("n2 is removed too, and still runs", func() { stored = stored[:1] })
	stored = stored[:2]
	wantRefusal("n2 fails", server.Close)
}

func TestRepeatedCommandRefusesOtherOptions(t *testing.T) {
	one, two := cluster.Options{"minority_after": "1m"}, cluster.Options{"minority_after": "2m"}
	admitted := node.Record{Command: "join", Done: []string{"check", "admission"}, Node: cluster.Node{Options: one}}
	early := node.Record{Command: "start", Done: []string{"check", "CA"}}
	recorded := node.Record{Command: "start", Done: []string{"check", recordStep}, Info: cluster.Info{Options: one}}
	for name, c := range map[string]struct {
		record  node.Record
		given   cluster.Options
		refused bool
	}{
		"join, the same":      {admitted, one, false},
		"join, none":          {admitted, nil, false},
		"join, others":        {admitted, two, true},
		"start, not recorded": {early, two, false},
		"start, the same":     {recorded, one, false},
		"start, others":       {recorded, two, true},
	} {
		h := host(t)
		h.Record = c.record
		h.Record.Node.Name, h.Record.Node.Address = "alpha", "10.0.0.1"
		err := begin(t.Context(), h, c.record.Command, Request{Address: "10.0.0.1", Options: c.given})
		if (err != nil) != c.refused || c.refused && !strings.Contains(err.Error(), "minority_after=2m") {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

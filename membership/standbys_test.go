package membership

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// reportsOf answers for the nodes that stream, and for no other.
func reportsOf(streaming ...string) ReportFunc {
	return func(_ context.Context, n cluster.Node) (cluster.Report, error) {
		if !slices.Contains(streaming, n.Name) {
			return cluster.Report{}, errors.New("no answer")
		}
		return cluster.Report{Streaming: true}, nil
	}
}

func TestOnlyAJoinThatStopsCommitsIsRefused(t *testing.T) {
	names := []string{"a", "b", "c", "d", "e", "f"}
	refused := []string{"strict manager 3/0", "strict manager 3/1", "strict manager 5/0", "strict manager 5/1", "strict manager 5/2"}
	for _, mode := range []cluster.SyncMode{cluster.Strict, cluster.Available, cluster.Async} {
		view := cluster.View{Info: &cluster.Info{Options: cluster.Options{"sync_mode": string(mode)}}, Nodes: map[string]cluster.Node{}}
		view.Elected.Node = "a"
		for i, name := range names {
			view.Nodes[name] = cluster.Node{Name: name, Kind: cluster.Manager}
			for streaming := range i + 1 {
				for _, kind := range []cluster.Kind{cluster.Manager, cluster.Runner, cluster.Witness} {
					c := fmt.Sprintf("%s %s %d/%d", mode, kind, i+1, streaming)
					err := CheckStandbys(t.Context(), view, kind, reportsOf(names[1:1+streaming]...))
					if (err != nil) != slices.Contains(refused, c) {
						t.Errorf("%s: got %v", c, err)
					}
				}
			}
		}
	}
}

func TestAJoinThatStopsCommitsKeepsItsToken(t *testing.T) {
	ctx := t.Context()
	a, r := newAdmission(t, "127.10.14.49", cluster.Manager)
	_, _, err := a.Registry.Store.SetOptions(ctx, cluster.Options{"sync_mode": "strict"})
	must(t, err)
	for name, address := range map[string]string{"a": "127.10.14.49", "b": "10.0.1.2", "c": "10.0.1.3"} {
		must(t, a.Registry.Store.AddNode(ctx, cluster.Node{Name: name, Address: address, Kind: cluster.Manager}))
	}
	a.Report = reportsOf("b")
	if _, err := a.Admit(ctx, r); err == nil || !strings.Contains(err.Error(), "stop all commits") {
		t.Fatalf("got %v, want a refusal", err)
	}
	view, err := a.Registry.Store.View(ctx)
	must(t, err)
	if len(view.Nodes) != 3 {
		t.Errorf("the members are %v", view.Managers())
	}
	a.Report = reportsOf("b", "c")
	_, err = a.Admit(ctx, r)
	must(t, err)

	must(t, a.Registry.Store.AddNode(ctx, cluster.Node{Name: "d", Address: "10.0.1.4", Kind: cluster.Manager}))
	if _, err := a.Admit(ctx, r); err != nil {
		t.Errorf("a repeated join adds no manager, but is refused: %v", err)
	}
}

func TestARemovalThatStopsCommitsNeedsForce(t *testing.T) {
	r, n2, _ := servedRemoval(t, api.Backend{Node: reportingNode{}})
	r.Registry = fakeConsul(t, map[string]func() any{
		"/v1/agent/members":               func() any { return []any{} },
		"/v1/operator/raft/configuration": func() any { return map[string]any{} },
		"/v1/kv/":                         func() any { return []any{} },
	})
	n2.Kind = cluster.Manager // it answers, and does not stream
	view := cluster.View{
		Info: &cluster.Info{Options: cluster.Options{"sync_mode": "strict"}},
		Nodes: map[string]cluster.Node{
			"n2": n2, "x": {Name: "x", Kind: cluster.Manager}, "y": {Name: "y", Kind: cluster.Manager},
		},
		Elected: cluster.Assignment{Node: "x"}, Leader: cluster.Leader{Node: "x", Held: true, Ready: true},
	}
	for _, r.Force = range []bool{false, true} {
		ctx, cancel := context.WithCancel(t.Context())
		handedOver := false
		err := r.Remove(ctx, view, "x", func(step string, _ bool, _ error) {
			if step == "hand over" {
				handedOver = true
				cancel()
			}
		})
		cancel()
		refused := strings.Contains(fmt.Sprint(err), "would stop all commits")
		if refused == r.Force || handedOver != r.Force {
			t.Errorf("force: %t, handed over: %t, error: %v", r.Force, handedOver, err)
		}
	}
}

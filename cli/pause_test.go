package cli

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

// A node that has missed the pause is fenced when the operator stops Consul.
func TestRepeatedPauseNamesTheNodesThatHaveNotSeenIt(t *testing.T) {
	info := cluster.Info{ID: "c1", Schema: cluster.Schema, Paused: &cluster.Pause{By: "beta"}}
	silent := cluster.Node{Name: "alpha", Kind: cluster.Manager, Address: "127.0.0.1"}
	pair := func(key string, v any) map[string]any {
		value, _ := json.Marshal(v)
		return map[string]any{"Key": "understudy/" + key, "Value": value}
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			_, _ = io.WriteString(w, "true")
			return
		}
		_ = json.NewEncoder(w).Encode([]any{pair("cluster", info), pair("nodes/alpha", silent)})
	}))
	defer server.Close()
	reg, err := registry.Open(registry.Config{Address: server.Listener.Addr().String()})
	if err != nil {
		t.Fatal(err)
	}
	defer reg.Close()
	m := &member{host: &node.Host{Record: node.Record{Info: info}}, reg: reg, peers: api.NewClient(nil)}

	var text strings.Builder
	c := urfave.NewContext(&urfave.App{Writer: &text}, nil, nil)
	const want = "the cluster is paused already; these nodes have not confirmed it yet: alpha\n"
	if err := changePause(c, m, &cluster.Pause{}); err != nil || text.String() != want {
		t.Errorf("got %q and %v, want %q", text.String(), err, want)
	}
}

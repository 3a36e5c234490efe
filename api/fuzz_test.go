package api_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// No body gives a caller more rights or another name. A request is either refused with a JSON
// error and has no effect, or it is valid JSON.
func FuzzRequestBody(f *testing.F) {
	calls := []struct{ path, body string }{
		{"join", `{"token_id": "t", "csr": "eA==", "node": {"name": "n5", "options": {"a": "b"}}, "secrets": {}}`},
		{"set-active", `{"node": "n2", "check": true}`},
		{"detach", `{"epoch": 8, "seen": 1}`},
		{"offer-wal", `{"epoch": 8}`},
		{"confirm-active", `{"epoch": 8}`},
		{"claim", `{"node": "n9", "complete": "yes", "position": {"timeline": 2, "lsn": "0/3000060"}, "partition": {}}`},
		{"last-write", `{"after": "0/60"}`},
		{"force", `{}`},
		{"drill", `{"open": true}`},
	}
	for i, c := range calls {
		f.Add(uint8(i), []byte(c.body))
	}
	manager, runner := cluster.Node{Name: "n2", Kind: cluster.Manager}, cluster.Node{Name: "n4", Kind: cluster.Runner}
	view := cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{"n2": manager, "n4": runner}}
	var caller cluster.Node
	node := active()
	handler := api.Handler(api.Backend{
		Node: node, Voter: node, Admit: admitter{}, View: func() cluster.View { return view },
		Caller: func(*tls.ConnectionState) cluster.Node { return caller },
		Drill:  func(_ context.Context, open bool) error { node.drilled = append(node.drilled, open); return nil },
	})
	f.Fuzz(func(t *testing.T, call uint8, body []byte) {
		path := calls[int(call)%len(calls)].path
		for _, caller = range []cluster.Node{{}, runner, manager} {
			*node = *active()
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, httptest.NewRequest("POST", "/api/v1/"+path, bytes.NewReader(body)))
			if w.Code != http.StatusOK {
				var e api.Error
				if json.Unmarshal(w.Body.Bytes(), &e) != nil || e.Code == "" || !reflect.DeepEqual(node, active()) {
					t.Errorf("%s: answer %d %s, node %+v", path, w.Code, w.Body, node)
				}
				continue
			}
			allowed := path == "join" || caller.Name == "n2" || caller.Name == "n4" && path == "set-active"
			if !allowed || !json.Valid(body) || !json.Valid(w.Body.Bytes()) {
				t.Errorf("%s from %q was answered with %s", path, caller.Name, w.Body)
			}
			names := slices.Concat(node.offered, node.confirmed, []string{node.by})
			for _, claim := range node.claims {
				names = append(names, claim.Node)
			}
			if slices.ContainsFunc(names, func(name string) bool { return name != "" && name != caller.Name }) {
				t.Errorf("%s: %s acted as %q", path, caller.Name, names)
			}
		}
	})
}

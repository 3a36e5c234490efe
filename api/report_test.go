package api_test

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// "cluster status", its JSON and the dashboard show each node's role as that node reports it.
func TestARunnerCannotReportAManagersRole(t *testing.T) {
	isRefused := func(kind cluster.Kind, r cluster.Report) bool {
		server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_ = json.NewEncoder(w).Encode(r)
		}))
		defer server.Close()
		client := api.NewClient(server.Client().Transport.(*http.Transport).TLSClientConfig)
		port := server.Listener.Addr().(*net.TCPAddr).Port
		_, err := client.Report(t.Context(), cluster.Node{Name: "n", Kind: kind, Address: "127.0.0.1", Ports: cluster.Ports{API: port}})
		return err != nil
	}
	for name, r := range map[string]cluster.Report{
		"active":          {State: cluster.Active},
		"a similar state": {State: "active "},
		"minority":        {State: cluster.ActiveMinority},
		"standby":         {State: cluster.Standby},
		"open":            {State: cluster.RunnerState, Open: true},
		"writable":        {State: cluster.RunnerState, Mode: cluster.AtRiskMode},
		"has the address": {State: cluster.RunnerState, Address: cluster.AddressReport{Held: true}},
	} {
		if !isRefused(cluster.Runner, r) || isRefused(cluster.Manager, r) {
			t.Errorf("%s: only a manager may report that", name)
		}
	}
	for _, state := range []cluster.State{cluster.Joining, cluster.RunnerState, cluster.Leaving} {
		if isRefused(cluster.Runner, cluster.Report{State: state}) {
			t.Errorf("a runner may be in the state %s", state)
		}
	}
}

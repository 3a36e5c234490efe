package api_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// Requests for the active node are redirected to it, with the same scheme.
func TestActiveIsFoundFromAnyNode(t *testing.T) {
	n := standby()
	n.active = cluster.Node{Name: "n1", Address: "10.0.0.1", Ports: cluster.Ports{API: 8009, Status: 8008}}
	six := n.active
	six.Address = "fd00::1"
	plain, secure := httptest.NewServer(api.StatusHandler(n, api.StatusOptions{})), httptest.NewTLSServer(api.StatusHandler(n, api.StatusOptions{}))
	defer plain.Close()
	defer secure.Close()
	for _, c := range []struct {
		method, url string
		active      cluster.Node
		status      int
		to          string
	}{
		{"GET", plain.URL + "/active", n.active, 307, "http://10.0.0.1:8008/status"},
		{"HEAD", plain.URL + "/active/", n.active, 307, "http://10.0.0.1:8008/status"},
		{"GET", plain.URL + "/active/status?mode=majority", n.active, 307, "http://10.0.0.1:8008/status?mode=majority"},
		{"GET", secure.URL + "/active", n.active, 307, "https://10.0.0.1:8009/status"},
		{"POST", secure.URL + "/active/api/v1/set-active", n.active, 307, "https://10.0.0.1:8009/api/v1/set-active"},
		{"GET", plain.URL + "/active", six, 307, "http://[fd00::1]:8008/status"},
		{"GET", plain.URL + "/active/%2F%2Felsewhere.example/", n.active, 307, "http://10.0.0.1:8008/elsewhere.example/"},
		{"GET", plain.URL + "/active", cluster.Node{}, 503, ""},
		{"GET", plain.URL + "/actively", n.active, 404, ""},
	} {
		n.active = c.active
		req, err := http.NewRequest(c.method, c.url, nil)
		must(t, err)
		resp, err := secure.Client().Transport.RoundTrip(req)
		must(t, err)
		body, err := io.ReadAll(resp.Body)
		must(t, err)
		resp.Body.Close()
		if to := resp.Header.Get("Location"); resp.StatusCode != c.status || to != c.to {
			t.Errorf("%s %s: %d, Location %q; want %d, %q", c.method, c.url, resp.StatusCode, to, c.status, c.to)
		}
		code := map[int]string{307: api.CodeRedirect, 404: api.CodeNotFound, 503: api.CodeNoActive}[c.status]
		if c.method != "HEAD" && !strings.Contains(string(body), `"error_code":"`+code+`"`) {
			t.Errorf("%s %s: %s", c.method, c.url, body)
		}
	}
}

// The password also protects the identity of the active node.
func TestActiveAsksForThePassword(t *testing.T) {
	n := standby()
	n.active = cluster.Node{Name: "n1", Address: "10.0.0.1"}
	w := httptest.NewRecorder()
	api.StatusHandler(n, api.StatusOptions{BasicAuth: "lb:secret"}).ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/active", nil))
	if w.Code != 401 || w.Header().Get("Location") != "" {
		t.Errorf("%d, Location %q", w.Code, w.Header().Get("Location"))
	}
}

// A command for the active node is redirected with its method and body. Our own client does not
// follow redirects: it means the node that it calls.
func TestCommandsAreRedirected(t *testing.T) {
	first := serve(t, active(), admitter{})
	second := serveAs(t, first.ca, standby(), admitter{})
	second.node.active, second.view = first.self, first.view
	conf := first.as(t, "n2")
	expectError(t, api.NewClient(conf).SetActive(t.Context(), second.self, api.SetActiveRequest{Node: "n2"}), 307, api.CodeNotActive)

	client := &http.Client{Transport: &http.Transport{TLSClientConfig: conf}}
	defer client.CloseIdleConnections()
	resp, err := client.Post("https://"+second.server.Listener.Addr().String()+"/api/v1/set-active", "application/json", strings.NewReader(`{"node": "n2"}`))
	must(t, err)
	resp.Body.Close()
	if resp.StatusCode != 200 || len(first.node.targets) != 1 || !strings.HasPrefix(first.node.targets[0], "n2: ") || len(second.node.targets) != 0 {
		t.Errorf("status %d; the active node got %v and the standby %v, want one request on the active node", resp.StatusCode, first.node.targets, second.node.targets)
	}
}

package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

const monitoring = "../../packaging/monitoring/"

// prometheus is a real Prometheus with the packaged rules.
type prometheus struct{ address string }

// startPrometheus checks the rules and the metrics with promtool, and then scrapes all nodes.
func (g *testCluster) startPrometheus(t *testing.T) prometheus {
	var targets []string
	for _, n := range g.nodes {
		targets = append(targets, n.Address+":8008")
	}
	response := valueOf(http.Get("http://" + targets[1] + "/metrics"))(t)
	defer response.Body.Close()
	metrics := valueOf(io.ReadAll(response.Body))(t)
	for _, args := range []string{"check metrics", "check rules " + monitoring + "alerts.yml", "test rules ../../packaging/testdata/alerts_test.yml"} {
		promtool := exec.Command("promtool", strings.Fields(args)...)
		promtool.Stdin = bytes.NewReader(metrics)
		if out, err := promtool.CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", args, err, out)
		}
	}
	dir, p := t.TempDir(), prometheus{g.nodes[0].Address + ":9090"}
	conf := fmt.Sprintf("global: {scrape_interval: 1s, evaluation_interval: 1s}\nrule_files: [%s]\n"+
		"scrape_configs: [{job_name: understudy, static_configs: [{targets: ['%s']}]}]\n",
		valueOf(filepath.Abs(monitoring+"alerts.yml"))(t), strings.Join(targets, "', '"))
	server := exec.Command("prometheus", "--config.file", dir+"/prometheus.yml", "--storage.tsdb.path", dir, "--web.listen-address", p.address)
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := errors.Join(os.WriteFile(dir+"/prometheus.yml", []byte(conf), 0o644), server.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = server.Process.Kill(), server.Wait() })
	p.waitFor(t, `count(understudy_standby == 1) == 2 and count(understudy_active == 1) == 1 and min(understudy_commit_copies) == 2`)
	return p
}

// waitFor waits until a query has a result.
func (p prometheus) waitFor(t *testing.T, query string) {
	t.Helper()
	eventually(t, "Prometheus has "+query, func() error {
		response, err := http.PostForm("http://"+p.address+"/api/v1/query", url.Values{"query": {query}})
		if err != nil {
			return err
		}
		defer response.Body.Close()
		var answer struct {
			Error string
			Data  struct{ Result []any }
		}
		if err := json.NewDecoder(response.Body).Decode(&answer); err != nil || len(answer.Data.Result) == 0 {
			return fmt.Errorf("no result: %v %s", err, answer.Error)
		}
		return nil
	})
}

// checkGrafana checks that every panel of the packaged dashboard has data.
func (p prometheus) checkGrafana(t *testing.T) {
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	if err := json.Unmarshal(valueOf(os.ReadFile(monitoring+"grafana.json"))(t), &dashboard); err != nil || len(dashboard.Panels) == 0 {
		t.Fatalf("no panels: %v", err)
	}
	for _, panel := range dashboard.Panels {
		p.waitFor(t, strings.ReplaceAll(panel.Targets[0].Expr, `="$cluster"`, `!=""`))
	}
}

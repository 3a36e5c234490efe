package registry_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// expireResults lets the results that a stopped agent has saved expire at the given time.
func expireResults(t *testing.T, server *registrytest.Server, at time.Time) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(server.Config.DataDir, "checks/state/*"))
	must(t, err)
	for _, file := range files {
		text, err := os.ReadFile(file)
		must(t, err)
		text = regexp.MustCompile(`"Expires":\d+`).ReplaceAll(text, fmt.Appendf(nil, `"Expires":%d`, at.Unix()))
		must(t, os.WriteFile(file, text, 0o600))
	}
}

// On a busy host, the agent's restart outlasts the TTL of its checks. If the checks of the active
// node's session failed then, Consul would end that session.
func TestSessionChecksOutlastARestartOfTheAgent(t *testing.T) {
	t.Parallel()
	server := registrytest.Start(t, "127.10.1.161")
	c, ttls := server.Client(), cluster.Checks()
	for name := range ttls {
		ttls[name] = time.Hour
	}
	must(t, c.Checks.Register(t.Context(), server.Config.Name, ttls))
	for _, late := range []time.Duration{time.Second, 16 * time.Second} {
		for name := range ttls {
			must(t, c.Checks.Post(t.Context(), name, true, "works"))
		}
		server.Kill()
		expireResults(t, server, time.Now().Add(-late))
		server.Restart()
		for name := range ttls {
			err := c.Lock.CheckHealth(t.Context(), []cluster.Check{name})
			if want := late == time.Second && slices.Contains(cluster.SessionChecks(), name); (err == nil) != want {
				t.Errorf("%s after its result expired, %s passes: %t, want %t", late, name, err == nil, want)
			}
		}
	}
}

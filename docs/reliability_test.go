package docs

import (
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/haproxy/haproxytest"
)

// named is a test as traps.md names it: its package, itself, and a case.
var named = regexp.MustCompile("`([a-z][a-z0-9/-]*)\\.(Test[A-Za-z]+)(?:/([^`]+))?`")

var trapRow = regexp.MustCompile(`(?m)^\| (\d+) \|`)

// Every test that traps.md names exists, with its case: a scenario of that
// name, or those words in the tests of the package. No trap is left out.
func TestTrapsAreTested(t *testing.T) {
	text := read(t, "explanation/traps.md")
	found := named.FindAllStringSubmatch(text, -1)
	if len(found) < 80 {
		t.Errorf("only %d tests are named", len(found))
	}
	sources := map[string]string{}
	for _, m := range found {
		where, test, part := m[1], m[2], m[3]
		if _, known := sources[where]; !known {
			sources[where] = testsOf(t, where)
		}
		if !strings.Contains(sources[where], "func "+test+"(t *testing.T)") {
			t.Errorf("%s has no %s", where, test)
		}
		_, err := os.Stat(filepath.Join("..", where, "testdata", part+".txt"))
		if part != "" && err != nil && !strings.Contains(sources[where], `"`+part+`"`) {
			t.Errorf("%s.%s has no case %q", where, test, part)
		}
	}
	var traps []string
	for _, m := range trapRow.FindAllStringSubmatch(text, -1) {
		traps = append(traps, m[1])
	}
	for i, n := range traps {
		if want := i + 1; n != strconv.Itoa(want) {
			t.Fatalf("got trap %s, want %d", n, want)
		}
	}
	if len(traps) != 61 {
		t.Errorf("%d traps, want 61", len(traps))
	}
}

// Every test that the threat model names exists.
func TestThreatsAreTested(t *testing.T) {
	found := named.FindAllStringSubmatch(read(t, "explanation/security.md"), -1)
	if len(found) < 30 {
		t.Errorf("only %d tests are named", len(found))
	}
	for _, m := range found {
		source := testsOf(t, m[1])
		if !strings.Contains(source, "func "+m[2]+"(") || m[3] != "" && !strings.Contains(source, `"`+m[3]+`"`) {
			t.Errorf("there is no test %s", m[0])
		}
	}
}

// testsOf returns the text of the tests of a package.
func testsOf(t *testing.T, where string) string {
	t.Helper()
	if _, err := os.Stat(filepath.Join("..", where)); err != nil {
		where = filepath.Join("test", where)
	}
	files, err := filepath.Glob(filepath.Join("..", where, "*_test.go"))
	if err != nil || len(files) == 0 {
		t.Fatalf("%s has no tests: %v", where, err)
	}
	var all strings.Builder
	for _, f := range files {
		all.WriteString(read(t, f))
	}
	return all.String()
}

// The load balancer in the guide notices a failover in less than a
// second, and does not keep sessions with a node that is no longer active (trap 56).
func TestLoadBalancerIsQuick(t *testing.T) {
	for _, b := range blocks(t, HAProxyPage) {
		if b.Lang != "haproxy" {
			continue
		}
		for _, word := range []string{"uri /status?mode=majority", "inter 300ms fastinter 100ms downinter 100ms fall 2 rise 1", "timeout connect 300ms", "on-marked-down shutdown-sessions", "server alpha 10.0.0.1:8008 check"} {
			if !strings.Contains(b.Text, word) {
				t.Errorf("%s: no %q", b.Where, word)
			}
		}
		haproxytest.Check(t, b.Text)
		return
	}
	t.Error("no configuration of HAProxy is shown")
}

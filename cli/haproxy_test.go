package cli

import (
	"strings"
	"testing"
)

// Invalid flags are rejected before the command reads anything.
func TestHAProxyConfigRefuses(t *testing.T) {
	for line, words := range map[string]string{
		"--port http":                    `--port: "http" is not a port, or a pair of ports`,
		"--port 80:":                     `--port: "80:" is not a port, or a pair of ports`,
		"--postgres-port 70000":          "--postgres-port: 70000 is not a port",
		"--read-only-port -1":            "--read-only-port: -1 is not a port",
		"--bind lb.example":              `--bind: "lb.example" is not an IP address`,
		"--ca-file ca.crt":               "--ca-file requires --tls",
		"--plain --tls":                  "--plain cannot be combined with --tls",
		"--plain --majority-only":        "--plain cannot be combined with --majority-only",
		"--plain --read-only-port 5433":  "--plain cannot be combined with --read-only-port",
		"alpha":                          `unexpected argument "alpha"`,
		"--postgres-port 5432 --ports 1": "see 'understudy haproxy-config --help'",
	} {
		err := App().RunContext(t.Context(), append([]string{"understudy", "--root", t.TempDir(), "haproxy-config"}, strings.Fields(line)...))
		if ExitCode(err) != exitUsage || !strings.Contains(err.Error(), words) {
			t.Errorf("%s: exit code %d, %v; want one with %q", line, ExitCode(err), err, words)
		}
	}
}

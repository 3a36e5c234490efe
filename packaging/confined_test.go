package packaging

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
)

// systemd-analyze rates the exposure of each unit. 10 means unrestricted.
func TestUnitsAreConfined(t *testing.T) {
	const most = 2.0
	level := regexp.MustCompile(`Overall exposure level for .*: ([0-9.]+) `)
	for _, name := range append(Daemons(), "understudy-check-commands@.service") {
		text, err := Unit(name)
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), strings.Replace(name, "@.", "@nobody.", 1))
		if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		out, err := exec.Command("systemd-analyze", "security", "--offline=true", "--no-pager", file).CombinedOutput()
		found := level.FindSubmatch(out)
		if err != nil || found == nil {
			t.Fatalf("%s: %v: %s", name, err, out)
		}
		if got, err := strconv.ParseFloat(string(found[1]), 64); err != nil || got > most {
			t.Errorf("%s: %s, want at most %.1f:\n%s", name, found[1], most, out)
		}
	}
}

// The rule matches full unit names and allows nothing else.
func TestPolkitRule(t *testing.T) {
	rule, err := PolkitRule([]string{"postgresql@15-main.service", "notes-web.service"})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		`(?s)"notes-web.service": \[\s*"start",\s*"stop",\s*"kill"\s*\]`, `(?s)"understudy-consul-watcher.service": \[\s*"stop"\s*\]`, `(?s)"postgresql@15-main.service": \[`,
	} {
		if !regexp.MustCompile(want).MatchString(rule) {
			t.Errorf("%s is missing:\n%s", want, rule)
		}
	}
}

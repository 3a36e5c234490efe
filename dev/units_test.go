package dev

import (
	"cmp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/unit"
	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/packaging"
)

// With the paths of a real host, the list says the same as the packaged unit files. So the tests on
// dev clusters also test the commands and the limits in those files.
func TestUnitsMirrorThePackagedOnes(t *testing.T) {
	c := &Cluster{Bin: "/usr/lib/understudy", Consul: "/usr/lib/understudy/consul", PostgresBin: "/usr/lib/postgresql/15/bin"}
	units, list := c.units(Node{Root: "/"}, 15, nil), procs.List(t.TempDir())
	for _, file := range append(packaging.Daemons(), packaging.PostgresDropIn) {
		name := strings.Replace(file, packaging.PostgresDropIn, PostgresUnit, 1)
		if err := list.Add(name, units[name]); err != nil {
			t.Fatal(err)
		}
		spec, err := list.Load(name) // with the defaults
		if err != nil {
			t.Fatal(err)
		}
		got, want := settingsOf(spec), packagedSettings(t, file)
		if want["User"] == "" || spec.RestartDelay > time.Second {
			t.Errorf("%s runs as root, or restarts late", file)
		}
		if name != PostgresUnit && want["WantedBy"] != "multi-user.target" {
			t.Errorf("%s cannot be enabled", file)
		}
		for setting := range got {
			if got[setting] != want[setting] {
				t.Errorf("%s of %s:\n    dev: %s\npackage: %s", setting, name, got[setting], want[setting])
			}
		}
	}
}

// settingsOf returns the settings of a unit file that says the same as s.
func settingsOf(s procs.Spec) map[string]string {
	marked := func(mark string, words ...string) string {
		if text := strings.Join(words, " "); text != "" {
			return " " + mark + text
		}
		return ""
	}
	var require string
	for _, argv := range s.Require {
		require += marked("", argv...)
	}
	return map[string]string{
		"ConditionPathExists": oneLine(s.IfExists + marked("!", s.UnlessExists)),
		"ExecStartPre":        oneLine(require + marked("-", s.Before...)),
		"ExecStart":           strings.TrimSuffix(strings.Join(s.Command, " "), " --root /"),
		"ExecStopPost":        oneLine(marked("-", s.After...)),
		"Restart":             map[bool]string{true: "always", false: "on-failure"}[s.RestartAlways],
		"RestartSec":          strings.Replace(s.RestartDelay.String(), "1s", "1", 1),
		"KillSignal":          unix.SignalName(s.StopSignal),
		"TimeoutStopSec":      strconv.Itoa(int(s.StopTimeout.Seconds())),
	}
}

// packagedSettings reads a packaged unit file. It joins the values of a repeated setting, removes
// their quoting, and omits the commands that run as root: those only set up polkit and
// directories.
func packagedSettings(t *testing.T, file string) map[string]string {
	t.Helper()
	text, err := packaging.Unit(file)
	if err != nil {
		t.Fatal(err)
	}
	options, err := unit.DeserializeOptions(strings.NewReader(text))
	if err != nil {
		t.Fatal(err)
	}
	unquote := strings.NewReplacer(`\`, "", "'", "", "$$", "$")
	settings := map[string]string{}
	for _, o := range options {
		if !strings.HasPrefix(o.Value, "+") {
			settings[o.Name] = oneLine(settings[o.Name] + " " + unquote.Replace(o.Value))
		}
	}
	settings["KillSignal"] = cmp.Or(settings["KillSignal"], unix.SignalName(syscall.SIGTERM))
	return settings
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }

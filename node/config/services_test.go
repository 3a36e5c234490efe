package config

import (
	"reflect"
	"strings"
	"testing"
	"time"
)

const withChecks = "services:\n  always: [web]\n  leader: [worker.service]\n  checks: "

func TestDefaultsOfChecks(t *testing.T) {
	c, _, err := load(t, withChecks+"[{unit: web, url: 'http://:80/'}, {unit: worker, command: [/bin/true], interval: 1m}]")
	if err != nil {
		t.Fatal(err)
	}
	want := []Check{
		{Unit: "web.service", Name: "web", URL: "http://:80/", Status: 200, Interval: 2 * time.Second, Timeout: 5 * time.Second,
			Failures: 3, StartPeriod: time.Minute, Roles: "both", OnFailure: "failover"},
		{Unit: "worker.service", Name: "worker", Command: []string{"/bin/true"}, User: "nobody", Interval: time.Minute, Timeout: 5 * time.Second,
			Failures: 3, StartPeriod: time.Minute, Roles: "active", OnFailure: "failover"},
	}
	if !reflect.DeepEqual(c.Services.Checks, want) {
		t.Errorf("got  %+v\nwant %+v", c.Services.Checks, want)
	}
}

func TestChecksThatCannotWork(t *testing.T) {
	for check, want := range map[string]string{
		"{url: 'http://x/'}":              "unit must name",
		"{unit: other, url: 'http://x/'}": "unit must name",
		"{unit: web}":                     "either url or command",
		"{unit: web, url: 'http://x/', command: [/bin/true]}":          "either url or command",
		"{unit: web, url: 'localhost:80'}":                             "url must look like",
		"{unit: web, url: 'http://x/', status: 20}":                    "status: 20",
		"{unit: web, url: 'http://x/', user: app}":                     "only to a command",
		"{unit: web, url: 'http://x/', name: a/b}":                     "name:",
		"{unit: web, url: 'http://x/', timeout: 1ms}":                  "at least 100ms",
		"{unit: web, url: 'http://x/', timeout: 5}":                    "timeout",
		"{unit: web, url: 'http://x/', failures: -1}":                  "at least 1",
		"{unit: web, url: 'http://x/', roles: primary}":                "active, standby or both",
		"{unit: web, url: 'http://x/', on_failure: restart}":           "neither failover nor alarm",
		"{unit: worker, url: 'http://x/', roles: both}":                "active node only",
		"{unit: web, url: 'http://x/'}, {unit: web, url: 'http://y/'}": "its own name",
		"{unit: web, command: [curl]}":                                 "absolute path",
		"{unit: web, command: [/bin/true], status: 200}":               "only to a url",
		"{unit: web, command: [/bin/true], user: root}":                "cluster's keys",
		"{unit: web, command: [/bin/true], user: understudy}":          "cluster's keys",
		"{unit: web, command: [/bin/true], user: '0'}":                 "not the name of a user",
	} {
		if _, _, err := load(t, withChecks+"["+check+"]"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", check, err, want)
		}
	}
}

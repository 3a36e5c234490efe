package config

import (
	"slices"
	"strings"
	"testing"
)

func TestJobsThatCannotWork(t *testing.T) {
	for keys, says := range map[string]string{
		"name: Big, command: [/bin/true]":                                        "lower-case",
		"name: a, command: [true]":                                               "absolute path",
		"name: a, command: [/bin/true], user: understudy":                        "belongs to the daemons",
		"name: a, command: [/bin/true], where: standby":                          "not active, runner or any",
		"name: a, command: [/bin/true], schedule: daily":                         "is not a schedule",
		"name: a, command: [/bin/true], schedule: '@daily', time_zone: Mars":     "Mars",
		"name: a, command: [/bin/true], missed: skip":                            "only to a schedule",
		"name: a, command: [/bin/true], schedule: '@daily', parameters: {n: {}}": "needs a default",
		"name: a, command: [/bin/true], parameters: {n: {pattern: 'a)|(b'}}":     "pattern",
	} {
		if _, _, err := load(t, "jobs: [{"+keys+"}]"); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v, want %q", keys, err, says)
		}
	}
}

func TestArgumentsOfJobs(t *testing.T) {
	j := Job{Parameters: map[string]Parameter{"file": {}, "mode": {Pattern: "a|b", Default: new("a")}}}
	if env, err := j.Arguments(map[string]string{"file": "x.png"}); !slices.Equal(env, []string{"JOB_PARAM_FILE=x.png", "JOB_PARAM_MODE=a"}) {
		t.Errorf("got %q, %v", env, err)
	}
	for _, given := range []map[string]string{
		nil, {"file": "-rf"}, {"file": "../x"}, {"file": "x\nid"}, {"file": "x\n"}, {"file": "x", "mode": "ab"}, {"file": "x", "path": "y"},
	} {
		if _, err := j.Arguments(given); err == nil {
			t.Errorf("%q is allowed", given)
		}
	}
}

package services

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coreos/go-systemd/v22/dbus"
	godbus "github.com/godbus/dbus/v5"

	"github.com/understudy-ha/understudy/cluster"
)

func TestJobError(t *testing.T) {
	for result, want := range map[string]error{
		"done": nil, "skipped": nil,
		"failed": ErrFailed, "timeout": ErrFailed, "canceled": ErrFailed, "dependency": ErrFailed, "something new": ErrFailed,
	} {
		if err := jobError("start", "a.service", result); !errors.Is(err, want) || (want == nil && err != nil) {
			t.Errorf("%s: got %v, want %v", result, err, want)
		}
	}
}

func TestCallError(t *testing.T) {
	unknown := godbus.Error{Name: "org.freedesktop.systemd1.NoSuchUnit", Body: []any{"Unit a.service not found."}}
	denied := godbus.Error{Name: "org.freedesktop.DBus.Error.AccessDenied", Body: []any{"Permission denied"}}
	for name, c := range map[string]struct {
		err, want error
		not       error
	}{
		"unknown unit": {unknown, ErrUnknownUnit, ErrUnreachable},
		"denied":       {denied, denied, ErrUnreachable},
		"cancelled":    {fmt.Errorf("call: %w", context.Canceled), context.Canceled, ErrUnreachable},
		"unanswered":   {context.DeadlineExceeded, cluster.ErrUnanswered, ErrUnreachable},
		"closed":       {godbus.ErrClosed, ErrUnreachable, ErrUnknownUnit},
	} {
		got := callError("start", "a.service", c.err)
		var d godbus.Error
		is := errors.Is(got, c.want)
		if name == "denied" { // godbus.Error holds a slice and cannot be compared
			is = errors.As(got, &d)
		}
		if !is || errors.Is(got, c.not) {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestStateOf(t *testing.T) {
	changed := time.Unix(1_700_000_000, 0)
	healthy := func() map[string]any {
		return map[string]any{
			"LoadState": "loaded", "ActiveState": "active", "SubState": "running",
			"MainPID": uint32(42), "Job": []any{uint32(0), "/"}, "StateChangeTimestamp": uint64(1_700_000_000_000_000),
		}
	}
	for name, c := range map[string]struct {
		change map[string]any
		want   State
		err    error
	}{
		"running": {want: State{Active: cluster.Yes, Sub: "running", MainPID: 42, Since: changed}},
		"failed": {change: map[string]any{"ActiveState": "failed", "SubState": "failed", "MainPID": uint32(0)},
			want: State{Active: cluster.No, Sub: "failed", Since: changed}},
		"auto-restart": {change: map[string]any{"ActiveState": "activating", "SubState": "auto-restart", "MainPID": uint32(0)},
			want: State{Active: cluster.No, Sub: "auto-restart", Since: changed}},
		"waits for another unit": {change: map[string]any{"ActiveState": "inactive", "SubState": "dead", "Job": []any{uint32(7), "/job/7"}},
			want: State{Active: cluster.No, Sub: "dead", MainPID: 42, Since: changed, Queued: true}},
		"left processes": {change: map[string]any{"ActiveState": "inactive", "SubState": "dead", "MainPID": uint32(0), "ControlGroup": "/a"},
			want: State{Active: cluster.No, Sub: "dead", Since: changed, Leftovers: true}},
		"has processes": {change: map[string]any{"ControlGroup": "/a"},
			want: State{Active: cluster.Yes, Sub: "running", MainPID: 42, Since: changed}},
		"restarted": {change: map[string]any{"NRestarts": uint32(3)},
			want: State{Active: cluster.Yes, Sub: "running", MainPID: 42, Since: changed, Restarts: 3}},
		"no unit file": {change: map[string]any{"LoadState": "not-found", "ActiveState": "inactive"},
			want: State{Active: cluster.No, Sub: "not-found"}, err: ErrUnknownUnit},
		"file deleted": {change: map[string]any{"LoadState": "not-found"},
			want: State{Active: cluster.Yes, Sub: "running", MainPID: 42, Since: changed}},
		"never ran": {change: map[string]any{"StateChangeTimestamp": uint64(0)},
			want: State{Active: cluster.Yes, Sub: "running", MainPID: 42}},
		"the daemon of a SysV script has died": {
			change: map[string]any{"Type": "forking", "SubState": "exited", "ActiveEnterTimestamp": uint64(1_600_000_000_000_000)},
			want:   State{Active: cluster.Yes, Sub: "exited", MainPID: 42, Since: time.Unix(1_600_000_000, 0)}},
		"a word of a newer systemd": {change: map[string]any{"ActiveState": "pondering"},
			want: State{Active: cluster.Unknown, Sub: "running", MainPID: 42, Since: changed}},
	} {
		properties := healthy()
		for k, v := range c.change {
			properties[k] = v
		}
		got, err := stateOf("a.service", properties)
		if !got.Since.Equal(c.want.Since) {
			t.Errorf("%s: since %s, want %s", name, got.Since, c.want.Since)
		}
		got.Since = c.want.Since
		if got != c.want || !errors.Is(err, c.err) || (c.err == nil && err != nil) {
			t.Errorf("%s: got %+v, %v, want %+v, %v", name, got, err, c.want, c.err)
		}
	}
}

func TestDefinitionOf(t *testing.T) {
	after, parts := []string{"store.service"}, []string{"postfix@-.service"}
	d := definitionOf(map[string]any{"Id": "a.service", "After": after, "ConsistsOf": parts, "PartOf": []string{"mail.target"}})
	if d.Name != "a.service" || !slices.Equal(d.After, after) || !slices.Equal(d.Parts, parts) {
		t.Errorf("got %+v", d)
	}
	d = definitionOf(map[string]any{"Wants": []string{"a"}, "Requires": []string{"b"}, "BindsTo": []string{"c"}, "After": after})
	if !slices.Equal(d.Wants, []string{"a", "b", "c"}) || !slices.Equal(d.Needs, []string{"b", "c"}) {
		t.Errorf("got %+v", d)
	}
	d = definitionOf(map[string]any{"Triggers": []string{"a", "b", "c"}, "ConsistsOf": []string{"a"}, "RequiredBy": []string{"c"}, "Persistent": true})
	if !slices.Equal(d.Leaves, []string{"b"}) || !d.Persistent {
		t.Errorf("got %+v", d)
	}
}

// The daemons of Debian's jabberd2 have BindsTo= on jabberd.service, which runs nothing.
func TestPartsAreAllUnitsThatStopWithAUnit(t *testing.T) {
	for _, dependency := range []string{"ConsistsOf", "BoundBy", "RequiredBy", "PropagatesStopTo"} {
		d := definitionOf(map[string]any{dependency: []string{"sm.service"}, "WantedBy": []string{"web.service"}})
		if !slices.Equal(d.Parts, []string{"sm.service"}) {
			t.Errorf("%s: got %q", dependency, d.Parts)
		}
	}
}

func TestStarters(t *testing.T) {
	for _, dependency := range []string{"WantedBy", "RequiredBy", "BoundBy", "UpheldBy", "TriggeredBy"} {
		d := definitionOf(map[string]any{dependency: []string{"sm.service"}, "ConsistsOf": []string{"web.service"}})
		if !slices.Equal(d.Starters, []string{"sm.service"}) {
			t.Errorf("%s: got %q", dependency, d.Starters)
		}
	}
}

func TestAMaskedUnit(t *testing.T) {
	for state, want := range map[string]bool{"masked": true, "loaded": false} {
		if got := definitionOf(map[string]any{"LoadState": state}).Masked; got != want {
			t.Errorf("%s: got %v", state, got)
		}
	}
}

func TestASysVScriptCanBeEnabled(t *testing.T) {
	for _, c := range []struct {
		source, wantedBy string
		enabled          bool
	}{
		{"/etc/init.d/ftp", "multi-user.target", true},
		{"/etc/init.d/ftp", "app.target", false},
		{"/etc/fstab", "multi-user.target", false},
	} {
		d := definitionOf(map[string]any{"UnitFileState": "generated", "SourcePath": c.source, "WantedBy": []string{c.wantedBy}})
		if d.Enabled != c.enabled {
			t.Errorf("%+v: got %v", c, d.Enabled)
		}
	}
}

func TestATargetLeavesTheUnitsThatAreNotPartOfIt(t *testing.T) {
	for name, want := range map[string][]string{"app.target": {"b.service", "c.timer"}, "app.service": nil} {
		d := definitionOf(map[string]any{
			"Id": name, "ConsistsOf": []string{"a.service"},
			"Wants":    []string{"c.timer", "a.service", "b.service", "network-online.target"},
			"Requires": []string{"b.service", "srv.mount"},
		})
		if !slices.Equal(d.Leaves, want) {
			t.Errorf("%s: got %q, want %q", name, d.Leaves, want)
		}
	}
}

func TestWaitsForLaterUnits(t *testing.T) {
	job := func(unit, kind, status string) dbus.JobStatus {
		return dbus.JobStatus{Unit: unit, JobType: kind, Status: status}
	}
	d := Definition{Name: "db.service", After: []string{"data.mount"}}
	start, worker := job(d.Name, "start", "waiting"), job("worker.service", "stop", "running")
	for name, c := range map[string]struct {
		jobs []dbus.JobStatus
		want bool
	}{
		"a worker stops":        {[]dbus.JobStatus{start, worker}, true},
		"after a crash":         {[]dbus.JobStatus{job(d.Name, "restart", "waiting"), worker}, true},
		"the mount is slow":     {[]dbus.JobStatus{start, worker, job("data.mount", "start", "running")}, false},
		"the mount has failed":  {[]dbus.JobStatus{worker}, false},
		"the start has begun":   {[]dbus.JobStatus{job(d.Name, "start", "running"), worker}, false},
		"a stop took its place": {[]dbus.JobStatus{job(d.Name, "stop", "waiting"), worker}, false},
	} {
		if got := waitsForLaterUnits(d, c.jobs); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestStopped(t *testing.T) {
	for name, c := range map[string]struct {
		state State
		ok    bool
	}{
		"dead":        {State{Active: cluster.No, Sub: SubDead}, true},
		"failed":      {State{Active: cluster.No, Sub: SubFailed}, true},
		"still there": {State{Active: cluster.No, Sub: SubFailed, MainPID: 42}, false},
		"runs again":  {State{Active: cluster.Yes, Sub: SubRunning, MainPID: 43}, false},
		"not known":   {State{}, false},
	} {
		if err := stopped("a.service", c.state); (err == nil) != c.ok {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestLastStates(t *testing.T) {
	last := lastStates{}
	for _, step := range []struct {
		name    string
		state   announced
		changed bool
	}{
		{"loaded for a query", announced{"inactive", "dead", 0}, false},
		{"a start", announced{"active", SubRunning, 1}, true},
		{"a new STATUS= text", announced{"active", SubRunning, 1}, false},
		{"a quick restart", announced{"active", SubRunning, 2}, true},
		{"a stop", announced{"inactive", SubDead, 3}, true},
		{"loaded again", announced{"inactive", SubDead, 0}, false},
	} {
		if got := last.update("a.service", step.state); got != step.changed {
			t.Errorf("%s: got %t, want %t", step.name, got, step.changed)
		}
	}
	if len(last) > 0 {
		t.Errorf("a stopped unit is remembered: %v", last)
	}
}

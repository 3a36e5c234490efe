package cluster

import (
	"maps"
	"strings"
	"testing"
)

func TestWhyLost(t *testing.T) {
	for name, c := range map[string]struct {
		failing map[string]string
		want    string
	}{
		"a check fails":          {map[string]string{"postgres-answer": "connection refused\nmore", "files": "3 to fetch"}, "n1 lost the lock: its check postgres-answer fails: connection refused"},
		"a check without output": {map[string]string{"storage": ""}, "n1 lost the lock: its check storage fails"},
		"the host is gone":       {map[string]string{SerfHealth: "Agent not live or unreachable"}, "n1 lost the lock: Consul's servers cannot reach it"},
		"both":                   {map[string]string{SerfHealth: "", "storage": "is full"}, "n1 lost the lock: its check storage fails: is full; Consul's servers cannot reach it"},
		"frozen or cut off":      {nil, "n1 lost the lock before any of its checks failed: it hangs, is cut off, or released the lock, as when PostgreSQL stops"},
	} {
		if got := WhyLost("n1", c.failing); !strings.HasPrefix(got, c.want) {
			t.Errorf("%s: %q", name, got)
		}
	}
}

func TestDiffOptions(t *testing.T) {
	got := DiffOptions("n1", Options{"priority": "5", "heal": "majority", "no_failover": "true"}, Options{"priority": "6", "heal": "majority", "ping_targets": "10.0.0.1"})
	var lines []string
	for _, c := range got {
		lines = append(lines, c.String())
	}
	want := "no_failover of n1: true -> default; ping_targets of n1: default -> 10.0.0.1; priority of n1: 5 -> 6"
	if strings.Join(lines, "; ") != want {
		t.Errorf("%q, not %q", strings.Join(lines, "; "), want)
	}
	if c := (OptionChange{Name: "sync_mode", New: "strict"}); c.String() != "sync_mode: default -> strict" {
		t.Errorf("%q", c)
	}
}

// Undo reverts a change only while the option still has the value that the change set.
func TestUndo(t *testing.T) {
	v := View{
		Info:  &Info{Options: Options{"heal": "majority", "sync_mode": "strict"}},
		Nodes: map[string]Node{"n1": {Name: "n1", Options: Options{"priority": "6"}}},
	}
	for name, c := range map[string]struct {
		changes []OptionChange
		want    map[string]Options
		problem string
	}{
		"of the cluster":    {[]OptionChange{{"", "heal", "", "majority"}, {"", "ping_targets", "10.0.0.1", ""}}, map[string]Options{"": {"heal": "", "ping_targets": "10.0.0.1"}}, ""},
		"of a node":         {[]OptionChange{{"n1", "priority", "5", "6"}}, map[string]Options{"n1": {"priority": "5"}}, ""},
		"changed since":     {[]OptionChange{{"", "sync_mode", "", "async"}}, nil, "sync_mode has been changed since, and is strict now"},
		"taken away since":  {[]OptionChange{{"n1", "no_failover", "", "true"}}, nil, "no_failover has been changed since, and is default now"},
		"of a removed node": {[]OptionChange{{"n2", "priority", "", "6"}}, nil, "n2 is no longer a member"},
	} {
		got, err := Undo(v, c.changes)
		if !maps.EqualFunc(got, c.want, maps.Equal) || err == nil != (c.problem == "") || err != nil && err.Error() != c.problem {
			t.Errorf("%s: %v, %v", name, got, err)
		}
	}
}

// A transition with several possible causes reports which one it observed.
func TestDetail(t *testing.T) {
	active := Observation{
		Self: "a", State: Active, LeaseEpoch: 1, Lease: Yes, Running: Yes, Primary: Yes,
		View: View{Nodes: map[string]Node{"a": {Name: "a", Kind: Manager}}, Elected: Assignment{Node: "a", Epoch: 1}},
	}
	for name, c := range map[string]struct {
		change func(*Observation)
		want   string
	}{
		"the lease":      {func(o *Observation) { o.Lease = No }, "the lease has ended"},
		"another":        {func(o *Observation) { o.View.Elected = Assignment{Node: "b", Epoch: 2} }, "b is elected for epoch 2"},
		"PostgreSQL":     {func(o *Observation) { o.Running, o.Primary = No, Unknown }, "PostgreSQL is not running"},
		"no primary":     {func(o *Observation) { o.Primary = No }, "PostgreSQL is a standby"},
		"a start":        {func(o *Observation) { o.Running, o.Primary = Unknown, No }, "PostgreSQL is starting"},
		"several things": {func(o *Observation) { o.Lease, o.Running = No, No }, "the lease has ended; PostgreSQL is not running"},
	} {
		o := active
		c.change(&o)
		if d := Decide(o); d.To != Fenced || d.Detail != c.want {
			t.Errorf("%s: to %s, %q", name, d.To, d.Detail)
		}
	}
	if d := Decide(active); d.To != Active || d.Detail != "" {
		t.Errorf("healthy: %+v", d)
	}
	o := active
	o.State, o.Promotion = Promoting, No
	if d := Decide(o); d.Detail != "the promotion has failed" {
		t.Errorf("a failed promotion: %+v", d)
	}
}

package health

import (
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestAdvice(t *testing.T) {
	s := healthy()
	if advice := Advice(s); len(advice) > 0 {
		t.Errorf("for a healthy cluster: %v", advice)
	}
	s.Nodes = s.Nodes[:2]
	s.Nodes[1].Report.Vitals.Channels, s.Nodes[1].Report.Version = nil, "0.3.0"
	for _, want := range []string{"with 2 voters", "nobody gets alerts from b", "different versions"} {
		if !slices.ContainsFunc(Advice(s), func(a Alarm) bool { return strings.Contains(a.Text, want) }) {
			t.Errorf("%v lacks %q", Advice(s), want)
		}
	}
}

func TestAdviceAgainstHealMajorityForTwoNodes(t *testing.T) {
	for _, c := range []struct {
		voters  int
		options cluster.Options
		want    bool
	}{
		{2, cluster.Options{"heal": "majority"}, true},
		{2, cluster.Options{"heal": "majority", "minority_mode": "off"}, false},
		{2, nil, false},
		{3, cluster.Options{"heal": "majority"}, false},
	} {
		s := healthy()
		s.Nodes, s.View.Info.Options = s.Nodes[:c.voters], c.options
		got := slices.ContainsFunc(Advice(s), func(a Alarm) bool { return strings.Contains(a.Remedy, "heal=most-recent") })
		if got != c.want {
			t.Errorf("%v: got %v", c, Advice(s))
		}
	}
}

// The alarm daemon reports such a monitor. Its channels are unknown, not missing.
func TestNoAdviceAboutTheChannelsOfAStoppedMonitor(t *testing.T) {
	s := healthy()
	s.Nodes[1].Report.Vitals = cluster.Vitals{}
	if advice := Advice(s); len(advice) > 0 {
		t.Errorf("got %v, want no advice", advice)
	}
}

func TestAdviceComparesSettings(t *testing.T) {
	for _, c := range []struct {
		name, onA, onB string
		differs        bool
	}{
		{"timezone", "Europe/Berlin", "Etc/UTC", true},
		{"shared_preload_libraries", "pg_cron", "", true},
		{"timezone", "UTC", "Etc/UTC", false},
		{"timezone", "GMT", "Etc/UTC", false},
		{"datestyle", "iso, mdy", "ISO,MDY", false},
	} {
		s := healthy() // the third node reports none, like one of a former version
		s.Nodes[0].Report.Settings.Compared = cluster.PostgresSettings{c.name: c.onA}
		s.Nodes[1].Report.Settings.Compared = cluster.PostgresSettings{c.name: c.onB}
		got, want := Advice(s), c.name+" is '"+c.onB+"' on b, but '"+c.onA+"' on a"
		if c.differs && (len(got) != 1 || !strings.Contains(got[0].Text, want)) || !c.differs && len(got) > 0 {
			t.Errorf("%v: got %v", c, got)
		}
		s.Nodes[0].Report.Settings.Compared = nil
		if got := Advice(s); len(got) > 0 {
			t.Errorf("with an active node of a former version: %v", got)
		}
	}
}

// A fourth voter raises the majority to three, and survives no further loss.
func TestAdviceAboutASurplusWitness(t *testing.T) {
	s := healthy()
	third := s.Nodes[1]
	third.Name = "c"
	s.Nodes = append(s.Nodes, third)
	if got := Advice(s); len(got) != 1 || !strings.Contains(got[0].Remedy, "nodes remove w'") {
		t.Errorf("with three managers and a witness: %v", got)
	}
	third.Name = "d"
	s.Nodes = append(s.Nodes, third)
	if got := Advice(s); len(got) > 0 {
		t.Errorf("with four managers and a witness: %v", got)
	}
}

func TestAdviceForOneManagerAndAWitness(t *testing.T) {
	s := healthy()
	s.Nodes = slices.Delete(s.Nodes, 1, 2)
	if got := Advice(s); len(got) != 1 || got[0].Remedy != "Join a second manager." {
		t.Errorf("got %v", got)
	}
}

// The application's rule is easily added on the active node alone.
func TestAdviceAboutDifferentRules(t *testing.T) {
	for rules, want := range map[[2]string]int{{"x", "y"}: 1, {"x", "x"}: 0, {"", "y"}: 0, {"x", ""}: 0} {
		s := healthy()
		s.Nodes[0].Report.Settings.Rules, s.Nodes[1].Report.Settings.Rules = rules[0], rules[1]
		if got := Advice(s); len(got) != want || want > 0 && !strings.Contains(got[0].Text, "pg_hba.conf on b") {
			t.Errorf("%q: got %v", rules, got)
		}
	}
}

func TestAdviceAboutAnAddressCommandWithoutAWitness(t *testing.T) {
	s := healthy()
	s.View.Elected.Node, s.Nodes[0].Report.Address.ByCommand = "a", cluster.Yes
	if got := Advice(s); len(got) > 0 {
		t.Errorf("with three voters: %v", got)
	}
	delete(s.View.Nodes, "w")
	if got := Advice(s); len(got) != 1 || !strings.Contains(got[0].Text, "no node gets the address if a dies") {
		t.Errorf("with two voters: %v", got)
	}
}

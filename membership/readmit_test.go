package membership

import (
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

func TestRepeatedJoinOfRemovedHostRequestsAdmission(t *testing.T) {
	m := newMembers(t)
	pin, err := m.dirs["n1"].Pin()
	must(t, err)
	removed := func() cluster.View { return cluster.View{Removed: map[string]cluster.Tombstone{"n1": {}}} }
	for name, c := range map[string]struct {
		view                func() cluster.View // nil: the host is a member
		last, pin           string
		isDown              bool // the manager that was active
		wantAdmits, wantErr bool
	}{
		"a member":            {last: consulStep, pin: pin},
		"removed":             {view: removed, last: consulStep, pin: pin, wantAdmits: true},
		"its daemons run":     {view: removed, last: daemonsStep, pin: pin},
		"a token of a new CA": {view: removed, last: consulStep, pin: "sha256:00", wantErr: true},

		"no answer before Consul has started": {isDown: true, last: "configure PostgreSQL", pin: pin, wantAdmits: true},
		"a failover during the clone":         {isDown: true, last: consulStep, pin: pin},
	} {
		active, server := m.serve(api.Backend{View: c.view, Node: reportingNode{}})
		if c.isDown {
			server.Close()
		}
		h := host(t)
		h.Certs = m.dirs["n1"]
		h.Record = node.Record{Node: m.nodes["n1"], Active: active, Done: []string{"check this host", admissionStep, c.last}}
		err := resetAdmissionIfRemoved(t.Context(), h, c.pin)
		if (err != nil) != c.wantErr || slices.Contains(h.Record.Done, admissionStep) == c.wantAdmits {
			t.Errorf("%s: got %v, and the finished steps %q", name, err, h.Record.Done)
		}
	}
}

package api_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster/election"
)

// A node refuses a request with a field that it does not know. So a new field in one of these
// requests could stop a failover while the nodes run different versions.
func TestFailoverRequestsKeepTheirFields(t *testing.T) {
	for _, c := range []struct {
		request any
		fields  string
	}{
		{api.DetachRequest{}, "epoch seen"},
		{api.OfferWALRequest{}, "epoch"},
		{api.ConfirmRequest{}, "epoch"},
		{api.LastWriteRequest{}, "after"},
		{api.SetActiveRequest{}, "check node skip_files why"},
		{election.Answer{}, `address address.address address.by_command address.held address.problem
			complete epoch files history history.lsn history.timeline lacks
			last_write last_write.at last_write.before last_write.before_own_fork last_write.clock
			last_write.clock_error_ns last_write.first last_write.recycled last_write.served_by last_write.took_ns
			node not_ready origins origins.epoch origins.timeline
			partition partition.active partition.epoch partition.fork partition.fork.lsn partition.fork.timeline
			partition.outage partition.outage.from partition.outage.to partition.served_at partition.since
			position position.lsn position.timeline promoted_in serving stale_files system_id timed_out_in
			unreplayed verdict veto warning`},
	} {
		got := jsonFields(reflect.TypeOf(c.request), "")
		slices.Sort(got)
		if !slices.Equal(got, strings.Fields(c.fields)) {
			t.Errorf("%T has the fields %s. Read \"Change a request between nodes\" in CONTRIBUTING.md.", c.request, got)
		}
	}
}

// jsonFields returns the names of a type's fields in JSON, including those of nested types.
func jsonFields(t reflect.Type, prefix string) (names []string) {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map:
		return jsonFields(t.Elem(), prefix)
	case reflect.Struct:
		for f := range t.Fields() {
			if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); f.IsExported() && name != "-" {
				names = append(append(names, prefix+name), jsonFields(f.Type, prefix+name+".")...)
			}
		}
	}
	return names
}

package cli

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestWaitAsksEachNodeOnce(t *testing.T) {
	view := cluster.View{Nodes: map[string]cluster.Node{"a": {}, "b": {}, "c": {}}}
	for want, names := range map[string][]string{"a b c": nil, "a b": slices.Repeat([]string{"b", "a"}, 1000)} {
		if got, err := nodesToWaitFor(view, names); err != nil || strings.Join(got, " ") != want {
			t.Errorf("got %d names, %v; want %s", len(got), err, want)
		}
	}
	if _, err := nodesToWaitFor(view, []string{"a", "d"}); err == nil {
		t.Error("an unknown node was accepted")
	}
}

func TestLacks(t *testing.T) {
	at := func(lsn wal.LSN) wal.Position { return wal.Position{Timeline: 2, LSN: lsn} }
	for name, c := range map[string]struct {
		kind cluster.Kind
		r    cluster.Report
		want string // empty: it has everything
	}{
		"the active node":                  {cluster.Manager, cluster.Report{Open: true, Position: at(120), Files: cluster.FilesReport{Complete: cluster.Yes}}, ""},
		"a standby that has it all":        {cluster.Manager, cluster.Report{Streaming: true, Position: at(100), Files: cluster.FilesReport{Complete: cluster.Yes}}, ""},
		"a standby behind":                 {cluster.Manager, cluster.Report{Streaming: true, Position: at(70), Files: cluster.FilesReport{Complete: cluster.Yes}}, "is 30 bytes behind"},
		"a standby that still replays":     {cluster.Manager, cluster.Report{Streaming: true, Position: at(120), Replayed: 70, Files: cluster.FilesReport{Complete: cluster.Yes}}, "30 bytes to replay"},
		"a standby that has replayed":      {cluster.Manager, cluster.Report{Streaming: true, Position: at(120), Replayed: 100, Files: cluster.FilesReport{Complete: cluster.Yes}}, ""},
		"a standby that lacks a file":      {cluster.Manager, cluster.Report{Streaming: true, Position: at(100), Files: cluster.FilesReport{Complete: cluster.No}}, "every file"},
		"a standby that does not know yet": {cluster.Manager, cluster.Report{Streaming: true, Position: at(100)}, "every file"},
		"one that is rebuilt":              {cluster.Manager, cluster.Report{State: cluster.Rejoining, Position: at(100), Files: cluster.FilesReport{Complete: cluster.Yes}}, "is rejoining"},
		"one that gives no reason":         {cluster.Manager, cluster.Report{State: cluster.Standby}, "does not stream: see 'understudy"},
		"a runner":                         {cluster.Runner, cluster.Report{Files: cluster.FilesReport{Complete: cluster.Yes}}, ""},
		"a runner that lacks a file":       {cluster.Runner, cluster.Report{Files: cluster.FilesReport{Complete: cluster.No}}, "every file"},
	} {
		if got := describeLag(c.kind, c.r, 100); got == "" != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}

func TestCurrentLSN(t *testing.T) {
	report := func(clock, observed int64, lsn wal.LSN) cluster.Report {
		return cluster.Report{Clock: time.Unix(clock, 0), ObservedAt: time.Unix(observed, 0), Position: wal.Position{LSN: lsn}}
	}
	for name, reports := range map[string][]cluster.Report{
		"observations from before the call": {report(10, 8, 70), report(11, 9, 80), report(12, 11, 100)},
		"an observation that has failed":    {report(10, 9, 70), report(12, 11, 0), report(13, 12, 100)},
		"a former version":                  {{Clock: time.Unix(10, 0), Position: wal.Position{LSN: 100}}},
	} {
		got, err := currentLSN(t.Context(), func() (r cluster.Report, _ error) {
			r, reports = reports[0], reports[1:]
			return r, nil
		})
		if got != 100 || err != nil {
			t.Errorf("%s: got %d, %v; want 100", name, got, err)
		}
	}
}

package main

import (
	"errors"
	"os"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
)

// The sandbox makes the folder read-only if somebody moves it and leaves a link.
func TestAStateFolderThatTakesNoWritesIsReported(t *testing.T) {
	a := memberAdapters(t)
	judge := func() (notReady string, alarmed bool) {
		r := a.completeReport(cluster.Report{})
		for _, alarm := range health.Alarms(health.Snapshot{Nodes: []health.Node{{Node: a.host.Record.Node, Online: true, Report: r}}}) {
			alarmed = alarmed || alarm.Kind == health.Disk && alarm.Severity == health.Critical
		}
		return r.NotReady, alarmed
	}
	if notReady, alarmed := judge(); notReady != "" || alarmed {
		t.Fatalf("with a writable folder: not ready %q, alarm %v", notReady, alarmed)
	}
	const readOnly = "/proc/self" // for root too
	if err := errors.Join(os.RemoveAll(a.host.Layout.State), os.Symlink(readOnly, a.host.Layout.State)); err != nil {
		t.Fatal(err)
	}
	if notReady, alarmed := judge(); notReady == "" || !alarmed {
		t.Errorf("with a read-only folder: not ready %q, alarm %v", notReady, alarmed)
	}
}

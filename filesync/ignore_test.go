package filesync

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
)

func TestAnIncludedContentIsSyncedWithItsDirectory(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	for _, n := range nodes {
		n.opts.Folders[0].Ignore = []string{"*.ignored", "!/anna/", "*"}
		n.run()
	}
	inSync(t, 1, a, b)
	a.write("anna/mail", "kept")
	a.write("bob/mail", "left out")
	a.sendTo(b)
	if got := b.contents(); len(got) != 2 || got["anna/mail"] != "kept" {
		t.Errorf("after the wait, the standby has %q", got)
	}
}

func TestAPatternThatComesTooLateIsReported(t *testing.T) {
	st, nodes := newTestNodes(t, "a")
	a := nodes[0]
	a.opts.Folders[0].Ignore = []string{"*.log", "!audit.log"}
	st.activate("a", 1)
	a.run()
	warnings := a.report().Warnings
	if !slices.ContainsFunc(warnings, func(w string) bool { return strings.Contains(w, `"!audit.log"`) }) {
		t.Errorf("the warnings are %q", warnings)
	}
}

// Each wait and each report walks the names in which two indexes differ. A pattern for temporary
// files can match millions of deleted names, and those must not differ for ever.
func TestNodesAgreeOnDeletedNamesThatAreIgnoredNow(t *testing.T) {
	st, nodes := newTestNodes(t, "a", "b")
	a, b := nodes[0], nodes[1]
	st.activate("a", 1)
	a.run()
	a.write("x.part", "first")
	a.sendTo()
	must(t, os.Remove(a.path("x.part")))
	eventually(t, "a has the deletion", func() bool { return a.engine.folders[0].entry("x.part").State == replica.Deleted })
	a.stop()
	for _, n := range nodes {
		n.opts.Folders[0].Ignore = []string{"*.ignored", "*.part"}
		n.write("x.part", n.name)
		n.run()
	}
	eventually(t, "b has the deletion", func() bool { return b.engine.folders[0].entry("x.part").State == replica.Deleted })
	a.sendTo(b)
	for _, n := range nodes {
		if got := n.read("x.part"); got != n.name {
			t.Errorf("the ignored file on %s has become %q", n.name, got)
		}
	}
}

// The history must not say that files were removed while they are still there.
func TestADeletionThatRemovesNothingIsNoEvent(t *testing.T) {
	var recorded []string
	e := newEvents("a", func(message string) { recorded = append(recorded, message) })
	deletion := &replica.Entry{Name: "x.ignored", State: replica.Deleted}
	e.step(replica.Step{Action: replica.Merge, Peer: "b", Old: &replica.Entry{}, New: deletion}, "/data/x.ignored", false)
	if e.update(cluster.FilesReport{At: time.Now().Add(time.Minute)}, nil); len(recorded) > 0 {
		t.Errorf("the history has %q", recorded)
	}
}

package filesync

import (
	"slices"
	"strings"
	"testing"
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

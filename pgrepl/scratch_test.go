package pgrepl_test

import (
	"os"
	"testing"

	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// Replace can be repeated, but does not take a deleted directory for one that is in place.
func TestReplaceNeedsThePreparedDirectory(t *testing.T) {
	t.Parallel()
	n := bareNode(t, pgtest.NewCA(t), "node-a", "127.71.6.1")
	with, keepAs := n.Instance.DataDir+".restore", n.Instance.DataDir+".before"
	replace := func() error { return n.Copier.Replace(ctxOf(t), with, keepAs, func() error { return nil }) }
	if replace() == nil {
		t.Error("Replace succeeded without a prepared directory")
	}
	must(t, os.Mkdir(with, 0o700))
	must(t, replace())
	must(t, replace())
}

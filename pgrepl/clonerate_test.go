package pgrepl_test

import (
	"testing"
	"time"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

// A clone that fills a slow link ends the active node's lease.
func TestCloneKeepsToItsRate(t *testing.T) {
	t.Parallel()
	ctx := ctxOf(t)
	a, b := newClonePair(t, pgtest.Fresh)
	conf := configOf(b.Instance, "node-b")
	conf.CloneMBPerSecond = 2.5
	limited, err := pgrepl.New(conf)
	must(t, err)
	defer limited.Close()

	began := time.Now()
	must(t, limited.Copier.Clone(ctx, a.upstream(), nil))
	if took := time.Since(began); took < 8*time.Second { // an empty server has over 20 MB
		t.Errorf("the clone took only %s", took)
	}
}

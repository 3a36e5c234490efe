package pgrepl_test

import (
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/understudy-ha/understudy/pgrepl"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestDroppedDatabaseIsNamed(t *testing.T) {
	t.Parallel()
	a := newPrimary(t, pgtest.NewCA(t), "node-a", "127.10.2.11")
	a.sqlIn(t, "template1", "drop database postgres with (force)")
	const want = "the database postgres is missing"
	if err := a.Monitor.Query(ctxOf(t)); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

// A server that starts and one that stops refuse a session with the same code.
func TestShutdownIsSeenInAnyLanguage(t *testing.T) {
	t.Parallel()
	a, ctx := bareNode(t, pgtest.NewCA(t), "node-a", "127.10.2.11"), ctxOf(t)
	a.Env = []string{"LANGUAGE=de"}
	a.surround(t, "", "lc_messages = 'C.UTF-8'\n")
	activate(t, a)
	client, err := pgx.Connect(ctx, a.DSN()) // a smart shutdown waits for it
	must(t, err)
	defer client.Close(ctx)
	must(t, syscall.Kill(a.Data.ServerPID(), syscall.SIGTERM))
	var o pgrepl.Observation
	waitFor(t, "the server refuses sessions", func() bool {
		fresh, err := pgrepl.New(configOf(a.Instance, a.name)) // has no pooled session
		must(t, err)
		defer fresh.Close()
		o = fresh.Monitor.Observe(ctx)
		return o.State != pgrepl.StateUp
	})
	if o.State != pgrepl.StateStopping {
		t.Errorf("the server is %s: %s", o.State, o.Problem)
	}
}

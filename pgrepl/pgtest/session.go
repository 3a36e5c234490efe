package pgtest

import (
	"context"
	"os"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"
)

// HangSession runs a statement in a session that then ignores its termination, as a dblink to a
// silent host does.
func HangSession(t testing.TB, dsn, statement string) {
	t.Helper()
	c, err := pgx.Connect(t.Context(), dsn)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Exec(t.Context(), statement); err != nil {
		t.Fatal(err)
	}
	session, _ := os.FindProcess(int(c.PgConn().PID())) // it cannot fail on Linux
	if err := session.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = session.Kill() // understudy may have killed it
		_ = c.Close(context.Background())
	})
}

package dev

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// After a power cut, the PID in PostgreSQL's lock files may belong to another process of its user.
func TestPostgresStartsAfterItsPIDWasReused(t *testing.T) {
	c := installed(t, "127.10.4.71", 1)
	n := c.Nodes[0]
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dataDir := ask(t, n, "show data_directory")
	lockFiles := []string{
		filepath.Join(dataDir, "postmaster.pid"),
		filepath.Join(n.Root, fmt.Sprintf("run/postgresql/.s.PGSQL.%d.lock", PortPostgres)),
	}

	// The lock files of a running server stay: the loop below reads them.
	unit, err := Units(n.Root).Load(PostgresUnit)
	check(err)
	for _, argv := range append(unit.Require, unit.Before) {
		check(commandAsOwner(t, dataDir, argv...).Run())
	}

	check(Kill(t.Context(), c.Dir, n.Name, All))
	other := commandAsOwner(t, dataDir, "sleep", "600")
	check(other.Start())
	t.Cleanup(func() { _ = other.Wait() })
	for _, file := range lockFiles {
		text, err := os.ReadFile(file)
		check(err)
		_, rest, _ := strings.Cut(string(text), "\n")
		check(os.WriteFile(file, fmt.Appendf(nil, "%d\n%s", other.Process.Pid, rest), 0o600))
	}
	check(Start(t.Context(), c.Dir, n.Name))
	ask(t, n, "select 'back'")
}

// commandAsOwner returns a command that runs in dir, as its owner, until the test ends.
func commandAsOwner(t *testing.T, dir string, argv ...string) *exec.Cmd {
	t.Helper()
	var owner syscall.Stat_t
	if err := syscall.Stat(dir, &owner); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Dir = dir
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Credential: &syscall.Credential{Uid: owner.Uid, Gid: owner.Gid, NoSetGroups: true},
	}
	return cmd
}

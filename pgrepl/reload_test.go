package pgrepl

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// After a power failure, an operator's shell in the data directory may reuse the server's PID.
func TestReusedPIDIsNotThePostmaster(t *testing.T) {
	s := assemble(Config{DataDir: t.TempDir()}, &systemUser{})
	shell := exec.CommandContext(t.Context(), "sleep", "600")
	shell.Dir = s.DataDir
	if err := shell.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = shell.Wait() })
	text := fmt.Appendln(nil, shell.Process.Pid)
	if err := os.WriteFile(filepath.Join(s.DataDir, "postmaster.pid"), text, 0o600); err != nil {
		t.Fatal(err)
	}
	if pid := s.Data.postmaster(); pid != 0 {
		t.Errorf("process %d counts as the postmaster", pid)
	}
}

func TestOnlyListenAddressesOfEveryHostAreKept(t *testing.T) {
	for list, want := range map[string]bool{
		"*": true, "0.0.0.0": true, "0.0.0.0, ::": true, "LocalHost,0.0.0.0, ::1": true, `"::"`: true,
		"10.0.0.2": false, "localhost,10.0.0.2": false, "*,db2": false, "": false, "localhost": false,
	} {
		if got := fitsEveryHost(list); got != want {
			t.Errorf("%q: got %t", list, got)
		}
	}
}

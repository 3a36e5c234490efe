package chaos

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/test/programs"
)

// build builds understudy's binaries from the current source.
func build(t *testing.T, dir string) string {
	t.Helper()
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if _, err := programs.Install(dir); err != nil {
		t.Fatal(err)
	}
	return dir
}

// A real cluster survives two minutes of faults without a violation.
func TestChaos(t *testing.T) {
	dir, err := os.MkdirTemp("", "us-ch-")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	bin := build(t, filepath.Join(dir, "bin"))
	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Minute)
	defer cancel()
	var out bytes.Buffer
	report, err := Run(ctx, Options{
		Dir: filepath.Join(dir, "c"), FirstAddress: "127.63.1.11", Bin: bin, Nodes: 3, Seed: 1, For: 2 * time.Minute, Only: Kinds(),
		Out: &out, Progress: t.Output(),
	})
	t.Log(out.String())
	if err != nil {
		t.Fatalf("%v; logs are kept below %s", err, dir)
	}
	if len(report.Rounds) == 0 || len(report.Faults) == 0 || report.Acknowledged == 0 || report.Reads == 0 || report.ElectedReads == 0 || report.Uploads == 0 {
		t.Errorf("the run exercised too little, want rounds, faults, writes, reads and uploads: %+v", report)
	}
	if err := os.RemoveAll(dir); err != nil {
		t.Error(err)
	}
}

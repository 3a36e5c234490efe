package procs

import (
	"os"
	"testing"
)

func TestStat(t *testing.T) {
	if stat, err := Stat(os.Getpid()); err != nil || stat.ResidentMemory() < 1<<20 {
		t.Errorf("got %d resident bytes, %v; want at least 1 MiB", stat.ResidentMemory(), err)
	}
	if _, err := Stat(0); err == nil {
		t.Error("got no error for a missing process")
	}
}

package rig

import (
	"os"
	"testing"
)

func TestProcessStat(t *testing.T) {
	if stat, err := ProcessStat(os.Getpid()); err != nil || stat.ResidentMemory() < 1<<20 {
		t.Errorf("got %d resident bytes, %v; want at least 1 MiB", stat.ResidentMemory(), err)
	}
	if _, err := ProcessStat(0); err == nil {
		t.Error("got no error for a missing process")
	}
}

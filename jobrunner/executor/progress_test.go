package executor

import (
	"fmt"
	"testing"

	"github.com/understudy-ha/understudy/cluster/jobs"
)

func TestEachFileOfTheProgressMayHaveItsOwnDirectory(t *testing.T) {
	want := jobs.Progress{}
	for i := range jobs.MaxProgressFiles {
		want[fmt.Sprint(i, "/offset")] = []byte("17")
	}
	dir, err := writeProgress(t.TempDir(), want)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := readProgress(dir); err != nil || got.Checksum() != want.Checksum() {
		t.Errorf("read %d of %d files: %v", len(got), len(want), err)
	}
}

package statefile

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/test/powercut"
)

func TestAWriteSurvivesAPowerCut(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: cannot mount a file system")
		return
	}
	dir := t.TempDir()
	disk := powercut.NewDisk(t, dir)
	for name, store := range map[string]func(string, any) error{"Write": Write, "Keep": Keep} {
		file := filepath.Join(dir, name, "state.json")
		for epoch := 1; epoch <= 2; epoch++ { // create, then replace
			disk.Sync()
			if err := store(file, kept{Epoch: epoch}); err != nil {
				t.Fatal(err)
			}
			disk.CutPower()
			if got, err := Read[kept](file); err != nil || got.Epoch != epoch {
				t.Errorf("%s stored epoch %d, but the disk has %d: %v", name, epoch, got.Epoch, err)
			}
		}
	}
}

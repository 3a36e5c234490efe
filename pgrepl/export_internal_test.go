package pgrepl

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// A winner in strict waits for a copy that grows, but not for one that hangs.
func TestOnlyAGrowingCopyReportsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got []string
		dir := t.TempDir()
		stop := reportGrowth(t.Context(), dir, 9<<20, func(line string) { got = append(got, line) })
		time.Sleep(time.Second)
		for _, name := range []string{"a", "b"} {
			if err := os.WriteFile(filepath.Join(dir, name), make([]byte, 2<<20), 0o600); err != nil {
				t.Error(err)
			}
			time.Sleep(time.Hour)
		}
		stop()
		want := []string{"copied 2 MB of 9 MB of the data directory", "copied 4 MB of 9 MB of the data directory"}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

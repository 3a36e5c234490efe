package filesync

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestRestoreUndoesAChangeThatKeptSizeAndTime(t *testing.T) {
	_, a, b := pair(t)
	written := time.Unix(1000, 0)
	a.write("photo", "new")
	must(t, os.Chtimes(a.path("photo"), written, written))
	old := cluster.FileVersion{File: cluster.File{Path: "/data/photo", Size: 3, Written: written}, Mode: 0o644}
	for _, want := range []bool{true, false} { // the second restore finds that version
		if restored, err := a.engine.Restore(old, strings.NewReader("old"), true); restored != want || err != nil {
			t.Fatalf("restored: %t, %v; want %t", restored, err, want)
		}
	}
	allHave(t, map[string]string{"photo": "old"}, a, b)
}

package restore

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/backup"
)

// Backups are off, so a warning shows that Extract has asked for the latest commits.
func TestExtractArchivesWhenItRestoresTheDatabase(t *testing.T) {
	t.Parallel()
	h := newStandby(t, "127.71.14.71")
	for _, c := range []struct {
		Extract
		archives bool
	}{
		{Extract{}, true},
		{Extract{Table: "issues"}, true},
		{Extract{Table: "issues", Path: "/data"}, true},
		{Extract{Path: "/data"}, false},
	} {
		said := &notes{}
		h.Show, c.At = said, time.Now()
		if _, err := h.Extract(t.Context(), c.Extract); !errors.Is(err, backup.ErrNotConfigured) {
			t.Fatal(err)
		}
		if got := strings.Contains(said.text, backup.ErrOff.Error()); got != c.archives {
			t.Errorf("table %q, path %q: archives is %t, want %t", c.Table, c.Path, got, c.archives)
		}
	}
}

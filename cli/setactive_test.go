package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/backups"
)

func TestHandOverWarnsWhileArchivingFails(t *testing.T) {
	on, failing := time.Now(), backups.Archive{Problem: "no route to host"}
	got := archiveWarning(backups.State{Since: on, Archive: failing}, "beta")
	if !strings.Contains(got, "If beta has joined") {
		t.Errorf("archiving fails: got %q", got)
	}
	for name, s := range map[string]backups.State{"archiving works": {Since: on}, "backups are off": {Archive: failing}} {
		if got := archiveWarning(s, "beta"); got != "" {
			t.Errorf("%s: got %q", name, got)
		}
	}
}

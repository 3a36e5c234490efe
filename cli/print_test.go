package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/membership"
)

func TestProgressSaysWhyAStepWasSkipped(t *testing.T) {
	for err, want := range map[error]string{
		membership.ErrSkipped: "",
		fmt.Errorf("%w: it still runs", membership.ErrSkipped): "skipped: it still runs",
	} {
		var out strings.Builder
		(&progress{w: &out}).Step("wait", true, err)
		if step, note, _ := strings.Cut(out.String(), "\n"); !strings.HasPrefix(step, "skip  ") || strings.TrimSpace(note) != want {
			t.Errorf("got %q, want a skipped step with the note %q", &out, want)
		}
	}
}

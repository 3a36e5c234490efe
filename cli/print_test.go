package cli

import (
	"fmt"
	"strings"
	"testing"

	urfave "github.com/urfave/cli/v2"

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

// Any database role can put a text into a warning, as the version of a collation.
func TestOutputCannotSteerATerminal(t *testing.T) {
	var text strings.Builder
	printWarnings(out(urfave.NewContext(&urfave.App{Writer: &text}, nil, nil)), "version \x1b[2J\u009b\nto do")
	fmt.Fprint(out(urfave.NewContext(&urfave.App{Writer: &text}, nil, nil)), "\x1b[2J\u009b")
	if want := "Warning: version [2J to do.\n [2J "; text.String() != want {
		t.Errorf("got %q, want %q", &text, want)
	}
}

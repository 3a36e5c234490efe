package cli

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/membership"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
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
	if want := "warning: version [2J to do.\n [2J "; text.String() != want {
		t.Errorf("got %q, want %q", &text, want)
	}
}

func TestStandardErrorCannotSteerATerminal(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	if err != nil {
		t.Fatal(err)
	}
	defer func(former *os.File) { os.Stderr = former; f.Close() }(os.Stderr)
	os.Stderr = f
	c := urfave.NewContext(App(), nil, nil)
	fmt.Fprintln(c.App.ErrWriter, "a\x1b[2J\u009b")
	newProgress(c).Step("b\x1b[2J", true, nil)
	if text, _ := os.ReadFile(f.Name()); !strings.HasPrefix(string(text), "a [2J \nok      b [2J (") {
		t.Errorf("got %q", text)
	}
}

// JSON may hold the control characters from U+007F on, and terminals read U+009B as ESC [.
func TestJSONCannotSteerATerminal(t *testing.T) {
	const value, want = "é\x1b\x7f\u009b2J\\\u009d", `"é\u001b\u007f\u009b2J\\\u009d"` + "\n"
	var shown, exported strings.Builder
	flags := flag.NewFlagSet("", flag.PanicOnError)
	flags.Bool("json", true, "")
	if err := show(urfave.NewContext(&urfave.App{Writer: &shown}, flags, nil), value, func(io.Writer) {}); err != nil || shown.String() != want {
		t.Errorf("--json prints %q, %v; want %q", &shown, err, want)
	}
	line, _ := json.Marshal(value)
	changes := iotest.OneByteReader(strings.NewReader(string(line) + "\n"))
	if err := writeExport(&exported, "jsonl", divergence.Summary{}, changes); err != nil || exported.String() != want {
		t.Errorf("divergence export prints %q, %v; want %q", &exported, err, want)
	}
}

package cli

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/term"
	"golang.org/x/text/runes"
	"golang.org/x/text/transform"

	"github.com/understudy-ha/understudy/membership"
)

func jsonFlag() urfave.Flag { return &urfave.BoolFlag{Name: "json", Usage: "print JSON"} }

// show prints v as JSON if --json is set. Otherwise it calls text.
func show(c *urfave.Context, v any, text func(io.Writer)) error {
	if c.Bool("json") {
		text, err := json.MarshalIndent(v, "", "  ")
		if err != nil {
			return err
		}
		return copyJSON(c.App.Writer, bytes.NewReader(append(text, '\n')))
	}
	var all strings.Builder
	text(&all)
	fmt.Fprint(out(c), all.String())
	return nil
}

// copyJSON copies JSON, and escapes the control characters that JSON allows in strings, such as
// U+009B. The values stay the same.
func copyJSON(w io.Writer, text io.Reader) error {
	from, to := bufio.NewReader(text), bufio.NewWriter(w)
	for {
		r, _, err := from.ReadRune()
		switch {
		case errors.Is(err, io.EOF):
			return to.Flush()
		case err != nil:
			return errors.Join(err, to.Flush())
		case blankControl(r) != r:
			_, err = fmt.Fprintf(to, `\u%04x`, r)
		default:
			_, err = to.WriteRune(r)
		}
		if err != nil {
			return err
		}
	}
}

// PrintableText replaces control characters, except newlines and tabs. Errors and output can hold
// text from other nodes or from the application, which must not control the operator's terminal.
func PrintableText(text string) string {
	return strings.Map(blankControl, text)
}

// textWriter applies PrintableText to each write, which must hold whole characters.
type textWriter struct{ w io.Writer }

func (t textWriter) Write(p []byte) (int, error) {
	if _, err := io.WriteString(t.w, PrintableText(string(p))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// printableWriter is PrintableText for a stream. A character may span two writes, so Close writes
// an incomplete one that is left.
func printableWriter(w io.Writer) io.WriteCloser {
	return transform.NewWriter(w, runes.Map(blankControl))
}

func blankControl(r rune) rune {
	if unicode.IsControl(r) && r != '\n' && r != '\t' {
		return ' '
	}
	return r
}

// table prints rows under a heading, aligned. Cells may come from other nodes, so it cleans them.
func table(w io.Writer, heading string, rows [][]string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, strings.ReplaceAll(heading, " ", "\t"))
	for _, r := range rows {
		var cells []string
		for _, cell := range r {
			cells = append(cells, strings.Map(blankUnprintable, cell))
		}
		fmt.Fprintln(t, strings.Join(cells, "\t"))
	}
	t.Flush()
}

func blankUnprintable(r rune) rune {
	if unicode.IsPrint(r) {
		return r
	}
	return ' '
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// formatTime returns t in the local time zone, or "-" if it is zero.
func formatTime(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Local().Format(time.DateTime)
}

// parseTime reads a local time, a time with a zone, or a duration before now. A local time may
// begin with "today" or "yesterday".
func parseTime(c *urfave.Context, flag string, now time.Time) (time.Time, error) {
	text := c.String(flag)
	if text == "" {
		return time.Time{}, nil
	}
	if text == "now" {
		return now, nil
	}
	if ago, err := time.ParseDuration(text); err == nil {
		return now.Add(-ago.Abs()), nil
	}
	dated := strings.NewReplacer("today", now.Format(time.DateOnly), "yesterday", now.AddDate(0, 0, -1).Format(time.DateOnly)).Replace(text)
	for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		if t, err := time.ParseInLocation(layout, dated, now.Location()); err == nil {
			return t, nil
		}
	}
	return time.Time{}, usagef("--%s %q is not a time; write it like %q, like \"yesterday 17:00\", or like 2h for two hours ago",
		flag, text, now.Format(time.DateTime))
}

// progress shows the steps of a command on standard error. On a terminal it counts the seconds of
// the current step. Elsewhere it prints one line per step.
type progress struct {
	w        io.Writer
	terminal bool
	began    time.Time
	ticked   time.Time
	stop     chan struct{}
	done     chan struct{}
}

func newProgress(c *urfave.Context) *progress {
	p := &progress{w: c.App.ErrWriter}
	if text, ok := p.w.(textWriter); ok {
		p.w = text.w // progress erases lines with an escape sequence, so it cleans its texts itself
	}
	if f, ok := p.w.(*os.File); ok {
		p.terminal = term.IsTerminal(int(f.Fd()))
	}
	return p
}

var _ membership.Progress = (*progress)(nil).Step

// Step shows that a step begins, or how it has ended.
func (p *progress) Step(name string, done bool, err error) {
	if !done {
		p.begin(name)
		return
	}
	p.end(name, err)
}

// run shows do as one step.
func (p *progress) run(name string, do func() error) error {
	p.begin(name)
	err := do()
	p.end(name, err)
	return err
}

func (p *progress) begin(name string) {
	p.began, p.ticked = time.Now(), time.Now()
	if !p.terminal {
		return
	}
	p.stop, p.done = make(chan struct{}), make(chan struct{})
	go func() {
		defer close(p.done)
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			fmt.Fprintf(p.w, "\r\033[K  … %s (%.0f s)", PrintableText(name), time.Since(p.began).Seconds())
			select {
			case <-p.stop:
				fmt.Fprint(p.w, "\r\033[K")
				return
			case <-tick.C:
			}
		}
	}()
}

func (p *progress) end(name string, err error) {
	if p.terminal {
		close(p.stop)
		<-p.done
	}
	mark := "ok    "
	if errors.Is(err, membership.ErrSkipped) {
		mark = "skip  "
	} else if err != nil {
		mark = "FAILED"
	}
	fmt.Fprintf(p.w, "%s  %s (%.1f s)\n", mark, PrintableText(name), time.Since(p.began).Seconds())
	if errors.Is(errors.Unwrap(err), membership.ErrSkipped) {
		p.Note(err.Error())
	}
}

// Note shows a line in the middle of a step.
func (p *progress) Note(s string) {
	if p.terminal {
		fmt.Fprint(p.w, "\r\033[K")
	}
	fmt.Fprintf(p.w, "        %s\n", PrintableText(s))
}

// Tick is Note, but at most once in three seconds.
func (p *progress) Tick(s string) {
	if time.Since(p.ticked) > 3*time.Second {
		p.ticked = time.Now()
		p.Note(s)
	}
}

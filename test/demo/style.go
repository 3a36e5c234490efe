package demo

import (
	"io"
	"os"

	"golang.org/x/term"
)

// style highlights text. The zero value leaves text plain.
type style struct{ colour bool }

// styleFor returns the style for a writer. It uses colours only on a terminal, and only if NO_COLOR
// is not set (https://no-color.org).
func styleFor(w io.Writer) style {
	f, ok := w.(*os.File)
	return style{colour: ok && os.Getenv("NO_COLOR") == "" && os.Getenv("TERM") != "dumb" && term.IsTerminal(int(f.Fd()))}
}

func (s style) mark(code, text string) string {
	if !s.colour {
		return text
	}
	return "\033[" + code + "m" + text + "\033[0m"
}

// bold emphasizes text.
func (s style) bold(text string) string { return s.mark("1", text) }

// dim marks secondary text.
func (s style) dim(text string) string { return s.mark("2", text) }

// good marks a success.
func (s style) good(text string) string { return s.mark("32", text) }

// bad marks a failure.
func (s style) bad(text string) string { return s.mark("31", text) }

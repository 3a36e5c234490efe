package handlerrunner

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

var update = flag.Bool("update", false, "rewrite the transcripts in testdata/*.txt")

// healthy is the summary line after "trio".
const healthy = "=> a active (open), b standby (from a), c standby (from a); epoch 1; writes on a"

// TestScenarios runs testdata/*.txt. Lines that begin with # are comments. Each block of commands
// is followed by "----" and the transcript of what happened. Every scenario also checks the
// invariants of world.
func TestScenarios(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scenarios: %v", err)
	}
	oneAtATime(t)
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txt"), func(t *testing.T) {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			var got string
			synctest.Test(t, func(t *testing.T) { got = play(t, string(text)) })
			if *update && !t.Failed() {
				if err := os.WriteFile(file, []byte(got), 0o644); err != nil {
					t.Fatal(err)
				}
			} else if got != string(text) {
				t.Errorf("the transcript differs:\n%s", difference(string(text), got))
			}
		})
	}
}

// play runs a scenario and returns its text with the actual transcripts.
func play(t *testing.T, text string) string {
	w := newWorld(t)
	go w.client()
	defer func() {
		w.end()
		if t.Failed() && testing.Verbose() {
			t.Log(w.log.String())
		}
	}()
	var out strings.Builder
	transcript := false
	for line := range strings.Lines(text) {
		switch {
		case transcript && strings.TrimSpace(line) != "":
			continue
		case strings.TrimSpace(line) == "----":
			transcript = true
			synctest.Wait()
			out.WriteString(line + w.transcript())
			continue
		case strings.TrimSpace(line) == "forget": // what has happened is too long to show
			synctest.Wait()
			w.transcript()
		case !strings.HasPrefix(line, "#") && strings.TrimSpace(line) != "":
			if err := w.do(strings.Fields(line)); err != nil {
				t.Fatalf("%s: %v", strings.TrimSpace(line), err)
			}
		}
		transcript = false
		out.WriteString(line)
	}
	return out.String()
}

// setDuration returns a command that parses its argument into a field of the host.
func setDuration(field func(*host) *time.Duration) func(*world, *host, []string) error {
	return func(_ *world, h *host, args []string) (err error) {
		*field(h), err = time.ParseDuration(args[0])
		return err
	}
}

// end stops everything, so that the bubble can close.
func (w *world) end() {
	w.cancel()
	w.mu.Lock()
	for _, h := range w.hosts {
		if h.thaw != nil {
			close(h.thaw)
			h.thaw = nil
		}
		if h.stop != nil && !h.dead {
			h.cutPower()
		}
	}
	for id := range w.reg.sessions {
		w.reg.drop(id)
	}
	w.mu.Unlock()
	w.asked.Wait()
	for _, h := range w.hosts {
		if h.done != nil {
			<-h.done
		}
	}
}

// difference shows the lines from the first one that differs on.
func difference(want, got string) string {
	a, b := strings.Split(want, "\n"), strings.Split(got, "\n")
	i := 0
	for i < min(len(a), len(b)) && a[i] == b[i] {
		i++
	}
	show := func(lines []string) string {
		return strings.Join(lines[min(i, len(lines)):min(i+12, len(lines))], "\n\t")
	}
	return fmt.Sprintf("line %d, want\n\t%s\ngot\n\t%s", i+1, show(a), show(b))
}

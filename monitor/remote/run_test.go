package remote

import (
	"encoding/json"
	"os/exec"
	"strings"
	"testing"
)

// A read from the pipe can end inside a character, and JSON cannot carry half of one.
func TestLongOutputKeepsItsCharacters(t *testing.T) {
	want := strings.Repeat("文", 100_000)
	command := exec.Command("cat")
	command.Stdin = strings.NewReader(want)
	var got strings.Builder
	runAndSend(command, func(o Output) {
		line, _ := json.Marshal(o)
		if err := json.Unmarshal(line, &o); err != nil {
			t.Error(err)
		}
		got.WriteString(o.Out)
	})
	if got.String() != want {
		t.Errorf("got %d bytes with %d replacement characters, want %d bytes", got.Len(), strings.Count(got.String(), "\ufffd"), len(want))
	}
}

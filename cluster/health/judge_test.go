package health

import (
	"strings"
	"testing"
)

// Half a command can do harm. This one would delete the marker, and then fail.
func TestLongAlarmEndsWithAWholeSentence(t *testing.T) {
	s := healthy()
	marker := "/srv/" + strings.Repeat("x", 200)
	s.Nodes[1].Report.Files.Problem = "its disk belongs to a. Mount its own. Or run: rm " + marker + " && cp -nT /dev/null " + marker
	if got, want := Alarms(s)[0].Text, "b cannot sync its files: its disk belongs to a. Mount its own"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

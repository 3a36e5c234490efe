package tree

import (
	"strings"
	"testing"
)

// A daemon's sandbox refuses to create a deleted state directory. That must not read as a disk
// fault.
func TestOpenBelowSaysWhatIsMissing(t *testing.T) {
	_, err := OpenBelow("/dev/null/state", "/dev/null/state/index", 0o700)
	if err == nil || !strings.HasPrefix(err.Error(), "the directory /dev/null/state is missing") {
		t.Errorf("got %v", err)
	}
}

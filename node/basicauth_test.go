package node

import (
	"os"
	"path/filepath"
	"testing"
)

func TestAnEmptyFileDoesNotTurnThePasswordOff(t *testing.T) {
	h := &Host{}
	h.Config.Status.BasicAuthFile = filepath.Join(t.TempDir(), "auth")
	for text, want := range map[string]string{"\n": "", "lb:secret\n": "lb:secret"} {
		if err := os.WriteFile(h.Config.Status.BasicAuthFile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got, err := h.BasicAuth(); got != want || (err != nil) != (want == "") {
			t.Errorf("%q: got %q, %v", text, got, err)
		}
	}
}

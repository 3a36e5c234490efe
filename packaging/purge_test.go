package packaging

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
)

// The user understudy can replace its folders with links.
func TestPurgeFollowsNoLink(t *testing.T) {
	script := readAll(t, "scripts/postrm")["scripts/postrm"]
	for link, foreign := range map[string]string{
		"file-sync":                    "index/mine",
		"file-sync/versions":           "empty",
		"file-sync/versions/data":      "empty",
		"file-sync/versions/data/kind": "empty",
		"divergence":                   "empty",
	} {
		root, other := t.TempDir(), t.TempDir()
		link, foreign = filepath.Join(root, "var/lib/understudy", link), filepath.Join(other, foreign)
		if err := errors.Join(os.MkdirAll(foreign, 0o755), os.MkdirAll(filepath.Dir(link), 0o755), os.Symlink(other, link)); err != nil {
			t.Fatal(err)
		}
		moved := regexp.MustCompile(`/(etc|run|var)/`).ReplaceAllString(script, root+"$0")
		if out, err := exec.CommandContext(t.Context(), "sh", "-c", moved, "postrm", "purge").CombinedOutput(); err != nil {
			t.Errorf("with the link %s: %v: %s", link, err, out)
		}
		if _, err := os.Stat(foreign); err != nil {
			t.Errorf("with the link %s: %v", link, err)
		}
	}
}

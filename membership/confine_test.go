package membership

import (
	"testing"

	"github.com/understudy-ha/understudy/node/config"
)

func TestAFolderThatProtectHomeNamesIsOpenedAlone(t *testing.T) {
	for path, more := range map[string]string{
		"/srv/files": "",
		"/home/anna": "",
		"/home":      "ProtectHome=no\nReadOnlyPaths=-/root\nReadOnlyPaths=-/run/user\n",
		"/home/":     "ProtectHome=no\nReadOnlyPaths=-/root\nReadOnlyPaths=-/run/user\n",
		"/root":      "ProtectHome=no\nReadOnlyPaths=-/home\nReadOnlyPaths=-/run/user\n",
	} {
		want := "ReadWritePaths=-" + path + "\n" + more
		if got := openFolders([]config.Folder{{Path: path}}); got != want {
			t.Errorf("%s: got %q, want %q", path, got, want)
		}
	}
}

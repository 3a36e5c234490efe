package membership

import (
	"testing"

	"github.com/understudy-ha/understudy/node/config"
)

func TestFileSyncIsOrderedAfterTheMountsOfItsFolders(t *testing.T) {
	got := afterMounts([]config.Folder{{Path: "/srv/my-app/100% files/"}, {Path: "/home"}})
	want := `After=srv-my\x2dapp-100\x25\x20files.mount srv-my\x2dapp.mount srv.mount` + "\nAfter=home.mount\n"
	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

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

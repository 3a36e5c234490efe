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

func TestOnlyOtherFoldersNeedARestartOfFileSync(t *testing.T) {
	const folders = "ReadWritePaths=-/srv/files\n"
	for _, dropIn := range []string{
		"[Service]\n" + folders,
		"[Unit]\nAfter=srv.mount\n[Service]\n" + folders + stopApplicationFirst + " web.service\n",
	} {
		if got := sandboxOf(dropIn); got != folders {
			t.Errorf("got %q for %q", got, dropIn)
		}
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

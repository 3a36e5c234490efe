package filesync

import (
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/filesync/tree"
)

// A link that is removed and created again within a tick of the clock can get the same inode and
// ctime. Since Linux 6.13 the common file systems avoid that, so this test uses no disk.
func TestTheStampOfALinkCoversItsTarget(t *testing.T) {
	before := tree.Info{Meta: tree.Meta{Mode: fs.ModeSymlink, Target: "1"}, Changed: time.Now(), ID: tree.ID{Inode: 7}}
	after := before
	after.Target = "2"
	if stampOf(before) == stampOf(after) {
		t.Error("no scan would find the new target")
	}
}

// If times have only whole seconds, a file that is replaced twice can get its former stamp.
func TestARenamedFileIsReadUnlessThisNodeInstalledIt(t *testing.T) {
	dir, got := t.TempDir(), map[string]scanFlags{}
	root, err := tree.Open(dir)
	must(t, err)
	defer root.Close()
	w := newWatcher(func(string, bool) bool { return false }, func(names map[string]scanFlags) { maps.Copy(got, names) })
	defer syscall.Close(w.fd)
	w.add(root, ".")
	for from, to := range map[string]string{tempMark + "1": "installed", "new": "saved"} {
		must(t, os.WriteFile(filepath.Join(dir, from), nil, 0o600))
		must(t, root.Rename(from, to, true))
	}
	if w.drain(); got["installed"] != deep || got["saved"] != deep|rehash {
		t.Errorf("the flags are %v", got)
	}
}

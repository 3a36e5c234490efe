package filesync

import (
	"io/fs"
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

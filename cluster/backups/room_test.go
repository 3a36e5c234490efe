package backups_test

import (
	"io/fs"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/backups"
)

// A link has no size, but its copy is a plain file. A directory gets no copy.
func TestCopiesOfLinksNeedRoom(t *testing.T) {
	link, dir := cluster.FileVersion{Mode: fs.ModeSymlink}, cluster.FileVersion{Mode: fs.ModeDir}
	c := backups.Changes{Remove: []cluster.FileVersion{link, dir}, Replace: []cluster.FileVersion{link}}
	if got := c.RoomNeeded(nil, "keep")["keep"]; got != 2*4096 {
		t.Errorf("two links need %d bytes", got)
	}
}

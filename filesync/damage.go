package filesync

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/syncthing/syncthing/lib/protocol"
	"github.com/syncthing/syncthing/lib/scanner"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
)

// damage is a block that this node cannot send, although the stamp of its file is unchanged. No
// scan finds that, and the peer takes it for a change, so it retries for ever.
//
// It is only a warning. Hashing the file again would spread the damage. A problem in the report
// would make elections prefer the nodes that lack the file.
type damage struct {
	entry  *replica.Entry // the damage is void once this is replaced
	offset int64
	cause  error
}

var errWrongHash = errors.New("its data has changed without a new timestamp")

// readForPeer reads a block of a file, and records whether it is damaged. It queues a file that has
// changed for a scan: a write through a mapping raises no event, and the peer would ask in vain.
func (f *folder) readForPeer(name string, r *protocol.Request) ([]byte, error) {
	root, err := tree.OpenExactly(f.Path)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	e := f.entry(name)
	data, err := readBlock(root, name, r.Offset, r.Size)
	if err == nil && scanner.Validate(data, r.Hash, 0) {
		f.with(func(*replica.Replica) {
			if d, found := f.damaged[name]; found && d.offset == r.Offset && hasBlock(e, r) {
				delete(f.damaged, name)
			}
		})
	} else if info, stamp, _ := f.stat(root, name); stamp == e.Stamp && hasBlock(e, r) {
		f.with(func(*replica.Replica) { f.damaged[name] = damage{e, r.Offset, cmp.Or(err, errWrongHash)} })
	} else if s, _ := f.state(); s != nil && info.ID == (tree.ID{Device: s.rootID.Device, Inode: e.Inode}) {
		s.small.add(name, 0) // not if a mount hides the file: that would pass for a removal
	}
	return data, err
}

// hasBlock reports whether a request is for this version of a file.
func hasBlock(e *replica.Entry, r *protocol.Request) bool {
	return e.State == replica.Present && e.Kind == replica.File && slices.ContainsFunc(blocksOf(e.Content), func(b protocol.BlockInfo) bool {
		return b.Offset == r.Offset && b.Size == r.Size && bytes.Equal(b.Hash, r.Hash)
	})
}

// damageConditions describes the damaged files of each folder, if this is the active node.
func (e *Engine) damageConditions() (list []condition) {
	for _, f := range e.folders {
		f.with(func(r *replica.Replica) {
			maps.DeleteFunc(f.damaged, func(name string, d damage) bool { return r.Get(name) != d.entry })
			if len(f.damaged) == 0 || !r.IsActive() {
				return
			}
			first := slices.Min(slices.Collect(maps.Keys(f.damaged)))
			list = append(list, condition{key: "damaged " + f.ID, message: fmt.Sprintf(
				"%s cannot send %s, such as %q: %v. If a program writes it through mmap, see \"Files that a program "+
					"maps into memory\" in docs/guides/files.md. Otherwise check the disk. As the file's owner, "+
					"replace it with a good copy, or delete it. If its data is right, touch it",
				e.opts.Name, cluster.Plural(len(f.damaged), "file"), f.fullName(first), f.damaged[first].cause)})
		})
	}
	return list
}

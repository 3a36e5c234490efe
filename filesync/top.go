package filesync

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"reflect"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
)

// top is the owner and the mode of the folder itself. It travels in the heartbeat, because older
// versions end the connection at an entry for ".". So it has no version: the active node's wins.
type top struct {
	Mode  fs.FileMode        `json:"mode"`
	Owner *cluster.FileOwner `json:"owner,omitempty"` // nil: not replicated
}

// localTop is the top that this node has on its disk. It never changes once it is stored.
type localTop struct {
	top
	Unknown replica.UnknownNames `json:"unknown,omitzero"`
}

// topLabel is followed by a top, in JSON. Older versions skip both.
const topLabel = ", top "

func (t top) label() string {
	text, _ := json.Marshal(t) // numbers and strings cannot fail
	return topLabel + string(text)
}

// topOf returns the top in the label of a folder. The label of an older version has none.
func topOf(label string) (t top, found bool) {
	_, text, found := strings.Cut(strings.TrimSuffix(label, lostIndexLabel), topLabel)
	if !found || json.Unmarshal([]byte(text), &t) != nil {
		return top{}, false
	}
	t.Mode &= tree.Permissions
	return t, true
}

// matches compares owners by name where they have one, because numbers differ between hosts.
func (t top) matches(other top) bool {
	a, b := t.Owner, other.Owner
	return t.Mode == other.Mode && (a == nil || b == nil ||
		a.User == b.User && (a.User != "" || a.UID == b.UID) && a.Group == b.Group && (a.Group != "" || a.GID == b.GID))
}

// peerTop returns the top that a peer has announced, if it is connected and its folder works.
func (f *folder) peerTop(name string) (t top, found bool) {
	if p := f.engine.network.all()[name]; p != nil {
		if l := p.link.Load(); l != nil {
			if tops := l.tops.Load(); tops != nil {
				t, found = (*tops)[f.ID]
			}
		}
	}
	return t, found
}

// activeTop returns the top that this node must take. Nothing is ever taken from a runner.
func (f *folder) activeTop() (t top, found bool) {
	active := f.engine.role.get().active
	if p := f.engine.network.all()[active]; p == nil || p.runner {
		return top{}, false
	}
	return f.peerTop(active)
}

// owesTop reports whether this is the active node, and a peer has yet to take its top.
func (f *folder) owesTop(peer string) bool {
	theirs, found := f.peerTop(peer)
	mine := f.top.Load()
	return found && mine != nil && !mine.matches(theirs) && f.engine.role.get().active == f.engine.opts.Name
}

// topFile holds the localTop, so that an unknown name and a replaced folder lose nothing.
func (f *folder) topFile() string {
	return f.engine.stateDir.path("folders", f.ID+".top")
}

// openTop reads the top for the first time in a session. A folder that was replaced gets the
// previous one back. Otherwise the result of a plain mkdir would spread from the active node.
func (s *session) openTop(replaced bool) error {
	last, err := statefile.Read[localTop](s.topFile())
	if errors.Is(err, fs.ErrNotExist) {
		s.top.Store(nil)
		return s.syncTop()
	} else if err != nil {
		return fmt.Errorf("%w. If %s is damaged, delete it", err, s.topFile())
	}
	s.top.Store(&last)
	if replaced {
		return s.updateTop(last.top, true)
	}
	return s.syncTop()
}

// followTop checks the folder and syncs its top, every second and when a peer's top changes.
func (s *session) followTop() error {
	for {
		changed := s.engine.topsChanged.next()
		if err := s.syncTop(); err != nil {
			return err
		}
		if err := wait.SleepOrWake(s.ctx, time.Second, changed); err != nil {
			return err
		}
	}
}

// syncTop takes the active node's top, or else reads this node's. An error means that the whole
// folder fails.
func (s *session) syncTop() error { return s.updateTop(s.activeTop()) }

// updateTop gives the folder the wanted top if take is set, and then announces what it has.
func (s *session) updateTop(want top, take bool) error {
	s.updatingTop.Lock()
	defer s.updatingTop.Unlock()
	root, err := s.openRoot() // fails on the wrong disk
	if err != nil {
		return err
	}
	defer root.Close()
	info, err := root.Stat(".")
	if err != nil {
		return err
	}
	have := s.readTop(info.Meta)
	if !take && have.Unknown.Any() {
		want, take = have.top, true // the name may be known by now
	}
	var failure error
	if take {
		owner := s.engine.owners.resolve(want.Owner)
		if failure = writeTop(root, info, want.Mode, owner); failure == nil {
			have = localTop{want, owner.unknown}
		}
	}
	s.unwritable.set(".", failure)
	return s.recordTop(root, have)
}

func (s *session) readTop(disk tree.Meta) (t localTop) {
	if last := s.top.Load(); last != nil {
		t = *last
	}
	t.Mode = disk.Mode & tree.Permissions
	t.Owner, t.Unknown = s.engine.owners.onDisk(disk, t.Owner, t.Unknown)
	return t
}

// writeTop changes only what differs, because chmod clears a setgid bit that an operator has set.
func writeTop(root *tree.Dir, disk tree.Info, mode fs.FileMode, owner localOwner) error {
	if owner.uid >= 0 && (owner.uid != disk.UID || owner.gid != disk.GID) {
		if err := root.Chown(".", disk, owner.uid, owner.gid); err != nil {
			return err
		}
	}
	if mode == disk.Mode&tree.Permissions {
		return nil
	}
	return root.SetMeta(".", tree.Meta{Mode: fs.ModeDir | mode, UID: -1, GID: -1})
}

// recordTop makes a new top durable, and then known to the peers.
func (s *session) recordTop(root *tree.Dir, t localTop) error {
	if reflect.DeepEqual(s.top.Load(), &t) {
		return nil
	}
	if err := root.Sync(map[string]bool{".": true}); err != nil {
		return err
	}
	if err := s.engine.stateDir.write(statefile.Keep, s.topFile(), t); err != nil {
		return err
	}
	s.top.Store(&t)
	s.engine.changed.notify()
	return nil
}

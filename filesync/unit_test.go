package filesync

import (
	"maps"
	"path/filepath"
	"slices"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func TestOptionsAreChecked(t *testing.T) {
	_, s := newTestNodes(t, "a")
	for name, spoil := range map[string]func(*Options){
		"host name":       func(o *Options) { o.Listen = "localhost:22000" },
		"no port":         func(o *Options) { o.Listen = "127.0.0.1" },
		"no CA":           func(o *Options) { o.CAs = nil },
		"relative state":  func(o *Options) { o.StateDir = "state" },
		"no boot file":    func(o *Options) { o.BootFile = "" },
		"relative folder": func(o *Options) { o.Folders[0].Path = "data" },
		"slash in id":     func(o *Options) { o.Folders[0].ID = "a/b" },
		"same id twice":   func(o *Options) { o.Folders = append(o.Folders, o.Folders[0]) },
		"state in folder": func(o *Options) { o.StateDir = filepath.Join(o.Folders[0].Path, "state") },
	} {
		o := s[0].opts
		o.Folders = slices.Clone(o.Folders)
		spoil(&o)
		if e, err := Open(o); err == nil {
			t.Errorf("%s: accepted", name)
			e.Close()
		}
	}
}

func TestMembersOf(t *testing.T) {
	v := cluster.View{Removed: map[string]cluster.Tombstone{"gone": {}}, Nodes: map[string]cluster.Node{
		"a": {Kind: cluster.Manager}, "b": {Kind: cluster.Manager}, "gone": {Kind: cluster.Manager},
		"r1": {Kind: cluster.Runner}, "r2": {Kind: cluster.Runner},
	}}
	for self, want := range map[string][]string{"a": {"b", "r1", "r2"}, "r1": {"a", "b"}} {
		if got := slices.Sorted(maps.Keys(membersOf(v, self, self == "r1"))); !slices.Equal(got, want) {
			t.Errorf("%s connects to %v, want %v", self, got, want)
		}
	}
}

func TestNamesFromPeersStayInTheFolder(t *testing.T) {
	for _, name := range []string{"", "%2E", "%2E%2E/x", "a%2F..%2F..%2Fx", "%2Fetc", "a%2F", "%zz"} {
		if got, err := decodeName(name); err == nil {
			t.Errorf("%q is accepted as %q", name, got)
		}
	}
}

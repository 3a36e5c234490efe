package backups

import (
	"testing"

	"github.com/understudy-ha/understudy/cluster"
)

func syncedRoots() Roots {
	return Roots{Folders: map[string][]string{"/data": {"*.tmp"}}, Synced: map[string][]string{"/data": {"*.tmp"}},
		Paths: []string{"/etc/app"}, Config: []cluster.ConfigStatus{{Path: "/etc/app", Revision: cluster.ConfigRevision{ID: "2"}}}}
}

func TestStandbyNeedsRootsOfActiveNode(t *testing.T) {
	worker := func(a, b Roots) string {
		s, v := trio()
		v.Sync.Members = []string{"b"}
		s.Note("a", Node{Roots: a.Checksum()}, v, noon)
		s.Note("b", Node{Roots: b.Checksum(), IsCurrent: b.AreSynced()}, v, noon)
		return s.Worker(Files, v, noon)
	}
	if got := worker(syncedRoots(), syncedRoots()); got != "b" {
		t.Fatalf("%q works, although b has everything", got)
	}
	for name, change := range map[string]func(*Roots){
		"does not list the folder":         func(r *Roots) { r.Folders, r.Synced = nil, nil },
		"does not list the path":           func(r *Roots) { r.Paths, r.Config = nil, nil },
		"ignores other files":              func(r *Roots) { r.Folders["/data"], r.Synced["/data"] = nil, nil },
		"has another revision":             func(r *Roots) { r.Config[0].Revision.ID = "1" },
		"has not restarted file-sync":      func(r *Roots) { r.Synced = nil },
		"syncs with former patterns":       func(r *Roots) { r.Synced["/data"] = nil },
		"has not restarted handler-runner": func(r *Roots) { r.Config = nil },
		"has not installed the revision":   func(r *Roots) { r.Config[0].Pending = true },
		"has changed the path":             func(r *Roots) { r.Config[0].Changed = true },
		"has a problem with the path":      func(r *Roots) { r.Config[0].Problem = "no such group" },
	} {
		other := syncedRoots()
		change(&other)
		if worker(syncedRoots(), other) != "a" || worker(other, syncedRoots()) != "a" {
			t.Errorf("one node %s, and the standby saves the files", name)
		}
		if !other.AreSynced() && worker(other, other) != "a" {
			t.Errorf("each node %s, and the standby saves the files", name)
		}
	}
}

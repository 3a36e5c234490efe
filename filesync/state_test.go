package filesync

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Every daemon can put links into the state directory, and the application above its folder.
func TestStateFollowsNoLink(t *testing.T) {
	for _, name := range []string{
		"state", "state/index", "state/index/data.db", "state/folders", "state/versions", "state/versions/data", "app",
	} {
		t.Run(name, func(t *testing.T) {
			_, nodes := newTestNodes(t, "a")
			a, outside := nodes[0], t.TempDir()
			base, target := filepath.Dir(a.opts.StateDir), outside
			a.opts.Folders[0].Path = filepath.Join(base, "app", "data")
			if filepath.Ext(name) != "" {
				target = filepath.Join(outside, "victim")
			}
			link := filepath.Join(base, name)
			must(t, errors.Join(os.MkdirAll(filepath.Dir(link), 0o700), os.Symlink(target, link)))
			a.run()
			f := a.engine.folders[0]
			eventually(t, "the folder works or fails", func() bool {
				ready, problem := f.state()
				return ready != nil || problem != nil && strings.Contains(problem.Error(), "symbolic link")
			})
			a.engine.role.mu.Lock()
			a.engine.role.state.LastActive = "b"
			a.engine.role.mu.Unlock()
			a.stop()
			a.engine.role.save()
			f.updateStrays(nil, []stray{{Name: "x"}})
			_, _ = f.versions.List(func(string) bool { return true })
			if found, err := os.ReadDir(outside); len(found) > 0 || err != nil {
				t.Errorf("behind the link: %v, %v", found, err)
			}
		})
	}
}

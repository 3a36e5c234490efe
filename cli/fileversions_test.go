package cli

import (
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

func TestRestoreNamesSkippedLocalVersions(t *testing.T) {
	now := time.Now()
	version := func(origin, name cluster.FilePath, mode fs.FileMode) cluster.FileVersion {
		return cluster.FileVersion{
			File: cluster.File{Path: "/data/" + name}, ID: origin + "/" + name, Local: origin == "local", Mode: mode, Node: "a", Replaced: now,
		}
	}
	all := []cluster.FileVersion{
		version("local", "d", fs.ModeDir), version("local", "d/only", 0), version("replaced", "both", 0), version("local", "both", 0),
	}
	all[3].Size = 1
	for _, c := range []struct {
		path cluster.FilePath
		at   time.Time
		want string
	}{
		{"/data", time.Time{}, "2 local versions:\n  local/d/only on a\n  local/both on a\nIf"},
		{"/data/both", time.Time{}, "1 local version:\n  local/both on a\nIf"},
		{"/data/d/only", time.Time{}, ""},
		{"/data", now.Add(time.Hour), ""},
	} {
		var text strings.Builder
		printSkipped(&text, c.path, cluster.SkippedLocalVersions(all, cluster.VersionsToRestore(all, c.path, c.at), c.path, c.at))
		if got := text.String(); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("restore %s prints %q, want %q", c.path, got, c.want)
		}
	}
}

// The application chooses the names of directories, and root may paste the command into a shell.
func TestANameAddsNoCommandToTheAdvice(t *testing.T) {
	var text strings.Builder
	printSkipped(&text, "/data/$(reboot)", make([]cluster.FileVersion, 11))
	if got := text.String(); !strings.Contains(got, "understudy files versions") || strings.Contains(got, "$(reboot)") {
		t.Errorf("got %q", got)
	}
}

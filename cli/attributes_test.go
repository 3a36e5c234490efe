package cli

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

func TestOnlyASyncedFileWithAnApplicationsAttributeGetsAWarning(t *testing.T) {
	dir, err := os.MkdirTemp("/var/tmp", "attributes") // tmpfs has such attributes only since Linux 6.6
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	h := &node.Host{}
	h.Config.Files = []config.Folder{{Path: dir, Ignore: []string{"/cache", "*.tmp"}}}
	create := func(name, attribute string) string {
		t.Helper()
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600), unix.Setxattr(path, attribute, []byte("1"), 0)); err != nil {
			t.Fatal(err)
		}
		return path
	}
	create("cache/page", "user.etag")
	create("upload.tmp", "user.etag")
	create("download", "user.xdg.origin.url")
	if got := attributesWarning(h); got != "" {
		t.Errorf("got %q, want no warning", got)
	}
	path := create("objects/1.data", "user.swift.metadata")
	if got := attributesWarning(h); !strings.Contains(got, path) || !strings.Contains(got, "user.swift.metadata") {
		t.Errorf("got %q, want a warning that names %s and its attribute", got, path)
	}
}

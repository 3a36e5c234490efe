package configsync

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
)

func TestInspectNamesAFolderOnce(t *testing.T) {
	root := t.TempDir()
	dir := filepath.Join(root, "etc/app")
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.Chmod(dir, 0o777)); err != nil {
		t.Fatal(err)
	}
	s, err := Open(config.Layout{Root: root}, "a", []config.EtcPath{{Path: "/etc/app/one"}, {Path: "/etc/app/two"}}, 0)
	if err != nil {
		t.Fatal(err)
	}
	if problems := s.Inspect(true); len(problems) != 1 {
		t.Errorf("got %q, want one problem", problems)
	}
}

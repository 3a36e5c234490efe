package daemon

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/tree"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

func TestCheckFolders(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	root := t.TempDir()
	disk, former, folder := filepath.Join(root, "srv"), filepath.Join(root, "former"), filepath.Join(root, "srv/files")
	host := &node.Host{Layout: config.Paths(root), Config: config.Config{Files: []config.Folder{{Path: folder}}}}
	id, err := folders.ID(root, folder)
	must(errors.Join(err, os.MkdirAll(filepath.Join(folder, folders.Marker(id)), 0o755)))
	dir, err := tree.OpenExactly(folder)
	must(err)
	defer dir.Close()
	info, err := dir.Stat(".")
	must(err)
	report := cluster.FilesReport{Roots: map[string]cluster.FileID{id: cluster.FileID(info.ID)}}
	must(CheckFolders(host, report))

	want := func(says string) {
		t.Helper()
		if err := CheckFolders(host, report); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
	must(os.Rename(disk, former))
	want("its marker is missing")
	want("restart understudy-file-sync first")
	must(os.CopyFS(disk, os.DirFS(former)))
	want("still works on a disk that was mounted there before")
	want("Save the new files")
}

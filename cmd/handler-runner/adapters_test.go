package main

import (
	"context"
	"errors"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// contentFileSync still sees its folder through a bind mount, and has nothing to send.
type contentFileSync struct{ api.Files }

func (contentFileSync) Wait(context.Context, cluster.FilesWait) error { return nil }

func TestAWaitFailsIfTheDiskAboveAFolderIsUnmounted(t *testing.T) {
	host := &node.Host{}
	host.Layout.Root = t.TempDir()
	disk, socket := filepath.Join(host.Layout.Root, "srv"), filepath.Join(host.Layout.Root, "s")
	folder := filepath.Join(disk, "uploads")
	host.Config.Files = []config.Folder{{Path: folder}}
	id, idErr := folders.ID(host.Layout.Root, folder)
	marker := filepath.Join(folder, folders.Marker(id))
	l, err := net.Listen("unix", socket)
	if err := errors.Join(idErr, err, os.MkdirAll(filepath.Dir(marker), 0o755), os.WriteFile(marker, nil, 0o644)); err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() { _ = http.Serve(l, api.FilesHandler(contentFileSync{})) }()
	a := &adapters{host: host, files: api.NewSocketClient(socket)}

	if err := a.waitForUploads(t.Context(), cluster.FilesWait{Count: 1}); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Rename(disk, disk+".unmounted"), os.MkdirAll(folder, 0o755)); err != nil {
		t.Fatal(err)
	}
	if a.waitForUploads(t.Context(), cluster.FilesWait{Count: 1}) == nil {
		t.Error("the wait succeeds, but the application writes to another disk")
	}
}

package main

import (
	"context"
	"encoding/base64"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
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

// Many goroutines read the host's record without a lock.
func TestReconfigureLeavesTheSharedRecordAlone(t *testing.T) {
	host := &node.Host{Layout: config.Paths(t.TempDir()), Log: slog.New(slog.DiscardHandler)}
	host.Certs = certs.Dir(host.Layout.SSL)
	host.Record = node.Record{Member: true, Node: cluster.Node{Name: "a", Address: "10.0.0.1", Kind: cluster.Manager}}
	key := base64.StdEncoding.EncodeToString(make([]byte, 32))
	setUp := errors.Join(os.MkdirAll(host.Layout.State, 0o755), host.Certs.InstallGossipKey(key), host.Record.Save(host.Layout.Membership()))
	if _, err := host.MakeSecrets(); errors.Join(setUp, err) != nil {
		t.Fatal(setUp, err)
	}
	a := &adapters{host: host}
	a.current.Store(host)

	store{a}.reconfigure(cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{"b": {Name: "b", Address: "10.0.0.2", Kind: cluster.Manager}}})
	if len(host.Record.Members) > 0 {
		t.Error("the shared record has changed")
	}
	if err := (certificates{adapters: a}).KeepGossipKey(key); err != nil {
		t.Fatal(err)
	}
	if text, err := os.ReadFile(host.Layout.ConsulConfig()); !strings.Contains(string(text), "10.0.0.2") {
		t.Errorf("a new gossip key has dropped the new member from Consul's configuration: %s %v", text, err)
	}
}

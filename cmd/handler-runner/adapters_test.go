package main

import (
	"context"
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
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/pgrepl/divergence"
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

// A new version may give Consul other settings, although no option and no member has changed.
func TestAStartRenewsConsulsConfiguration(t *testing.T) {
	a := memberAdapters(t)
	file := a.host.Layout.ConsulConfig()
	if err := os.WriteFile(file, []byte("{}"), 0o640); err != nil {
		t.Fatal(err)
	}
	a.renewConsulConfig()
	if text, err := os.ReadFile(file); !strings.Contains(string(text), "rpc_hold_timeout") {
		t.Errorf("Consul's configuration is %s, %v", text, err)
	}
}

// Many goroutines read the host's record without a lock.
func TestReconfigureLeavesTheSharedRecordAlone(t *testing.T) {
	a := memberAdapters(t)
	host := a.host

	store{a}.reconfigure(cluster.View{Info: &cluster.Info{}, Nodes: map[string]cluster.Node{"b": {Name: "b", Address: "10.0.0.2", Kind: cluster.Manager}}})
	if len(host.Record.Members) > 0 {
		t.Error("the shared record has changed")
	}
	if err := (certificates{adapters: a}).KeepGossipKey(certs.GossipKey()); err != nil {
		t.Fatal(err)
	}
	if text, err := os.ReadFile(host.Layout.ConsulConfig()); !strings.Contains(string(text), "10.0.0.2") {
		t.Errorf("a new gossip key has dropped the new member from Consul's configuration: %s %v", text, err)
	}
}

// A node with a full disk tries to rejoin every few seconds, and finds the same export each time.
func TestAnExportGetsOneEvent(t *testing.T) {
	var events strings.Builder
	a := &adapters{journal: daemon.NewJournal(nil, cluster.Node{}, slog.New(slog.NewTextHandler(&events, nil)))}
	for _, id := range []string{"first", "first", "second"} {
		a.recordExport(1, divergence.Summary{ID: id})
	}
	if got := events.String(); strings.Count(got, "show first") != 1 || strings.Count(got, "show second") != 1 {
		t.Errorf("want one event for each export, got:\n%s", got)
	}
}

// memberAdapters returns the adapters of a host that has started a cluster.
func memberAdapters(t *testing.T) *adapters {
	host := &node.Host{Layout: config.Paths(t.TempDir()), Log: slog.New(slog.DiscardHandler)}
	host.Certs = certs.Dir(host.Layout.SSL)
	host.Record = node.Record{Command: "start", Member: true, Node: cluster.Node{Name: "a", Address: "10.0.0.1", Kind: cluster.Manager}}
	setUp := errors.Join(os.MkdirAll(host.Layout.State, 0o755), host.Certs.NewGossipKey(), host.Record.Save(host.Layout.Membership()))
	if _, err := host.MakeSecrets(); errors.Join(setUp, err) != nil {
		t.Fatal(setUp, err)
	}
	a := &adapters{host: host}
	a.current.Store(host)
	return a
}

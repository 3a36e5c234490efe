package main

import (
	"context"
	"net"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cmd/internal/daemon"
	"github.com/understudy-ha/understudy/filesync"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

// options describe this host's folders and identity.
func options(h *node.Host, journal *daemon.Journal) (filesync.Options, error) {
	o := filesync.Options{
		Name:        h.Record.Node.Name,
		Listen:      net.JoinHostPort(h.Record.Node.Address, strconv.Itoa(config.FileSyncPort)),
		Certificate: h.Certs.Pair, CAs: h.Certs.Pool, StateDir: h.Layout.FileSync(),
		BootFile: h.Layout.BootID(), Ownership: mayChown(), Logger: h.Log,
		Runner: h.Record.Node.Kind == cluster.Runner,
		Term:   func() cluster.Term { return handlerrunner.ReadTerm(h.Layout.Handler(), h.Record.Node.Name) },
		Record: func(epoch cluster.Epoch, message string) { journal.Write(cluster.EventFiles, epoch, message, nil) },

		StartsCluster: h.Record.Command == "start" && !h.Record.Member,
	}
	for _, f := range h.Config.Files {
		id, err := folders.ID(h.Layout.Root, f.Path)
		if err != nil {
			return o, err
		}
		o.Folders = append(o.Folders, filesync.Folder{
			ID: id, Name: h.Layout.FilePath(f.Path), Path: f.Path, Ignore: f.Ignore, AllowMassRemoval: f.AllowMassRemoval,
		})
	}
	return o, nil
}

// serve answers handler-runner on a socket until ctx ends.
func serve(ctx context.Context, socket string, engine *filesync.Engine) error {
	l, err := services.Listen(socket)
	if err != nil {
		return err
	}
	return api.ServeSocket(ctx, l, api.FilesHandler(engine))
}

// mayChown reports whether this process can change the owner of files. Root can, and this daemon's
// unit grants the capability.
func mayChown() bool {
	var data [2]unix.CapUserData // version 3 has two words
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	return unix.Capget(&header, &data[0]) == nil && data[0].Effective&(1<<unix.CAP_CHOWN) != 0
}

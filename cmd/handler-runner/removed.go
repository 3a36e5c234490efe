package main

import (
	"context"
	"errors"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// serveRemoved is all that runs on a node that has left its cluster. Without keys it can only
// answer on the status port.
func serveRemoved(ctx context.Context, h *node.Host) error {
	if err := h.DeleteKeys(); err != nil { // a crash may have interrupted that
		return err
	}
	auth, err := h.BasicAuth()
	if err != nil {
		return err
	}
	status := api.StatusHandler(removed{h.Record}, api.StatusOptions{Paths: h.Config.Status.Paths, BasicAuth: auth})
	noMembers := func() cluster.View { return cluster.View{} }
	return listen(ctx, h, h.Config.Status.Listen, api.Server{Handler: status, Caller: certs.Peer, View: noMembers, Log: h.Log})
}

// removed is the api.Node of a node that has left its cluster.
type removed struct{ record node.Record }

var errRemoved = errors.New("this node was removed from the cluster")

func (r removed) Report(context.Context) cluster.Report {
	return cluster.Report{Node: r.record.Node.Name, Cluster: r.record.Info.ID, State: cluster.Leaving, Mode: r.Mode()}
}

func (removed) Mode() cluster.Mode                                   { return cluster.Closed }
func (removed) Active() (cluster.Node, bool)                         { return cluster.Node{}, false }
func (removed) MayHandOver(context.Context, string) error            { return errRemoved }
func (removed) HandOver(context.Context, string, string, bool) error { return errRemoved }
func (removed) Force(context.Context) error                          { return errRemoved }

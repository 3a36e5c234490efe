package api

import (
	"context"
	"net/http"

	"github.com/understudy-ha/understudy/cluster"
)

// ConfigRequest is the body of POST /api/v1/config. The reply is a list of cluster.ConfigSnapshot.
type ConfigRequest struct {
	Have map[string]cluster.ConfigRevision `json:"have"` // by path
}

// config serves the application's configuration, with its secrets. No call changes a node's
// configuration: each node fetches its own.
func (b Backend) config(w http.ResponseWriter, r *http.Request) {
	answer(w, r, func(ctx context.Context, in ConfigRequest) (any, error) { return b.NewerConfig(ctx, in.Have) })
}

// NewerConfig returns the node's snapshots that are newer than the given revisions.
func (c *Client) NewerConfig(ctx context.Context, n cluster.Node, have map[string]cluster.ConfigRevision) (newer []cluster.ConfigSnapshot, err error) {
	err = c.call(ctx, http.MethodPost, n, "config", ConfigRequest{have}, &newer)
	return newer, err
}

package api

import (
	"context"
	"io"
	"net/http"
	"strconv"

	"github.com/understudy-ha/understudy/cluster"
)

// Divergences are the exports that a node holds.
type Divergences interface {
	// List returns their summaries, which are sent as JSON.
	List() (any, error)
	// Open returns the changes of one export as JSON lines, and their size in bytes.
	Open(id string) (io.ReadCloser, int64, error)
}

// divergences serves this node's exports to managers.
func (b Backend) divergences(mux *http.ServeMux) {
	mux.Handle("GET /api/v1/divergence", b.managers(func(w http.ResponseWriter, r *http.Request) {
		list, err := b.Divergences.List()
		if err != nil {
			fail(w, Errorf(http.StatusInternalServerError, CodeFailed, "%v", err))
			return
		}
		reply(w, http.StatusOK, list)
	}))
	mux.Handle("GET /api/v1/divergence/{id}/changes", b.managers(func(w http.ResponseWriter, r *http.Request) {
		f, size, err := b.Divergences.Open(r.PathValue("id"))
		if err != nil {
			fail(w, Errorf(http.StatusNotFound, CodeNotFound, "%v", err))
			return
		}
		defer f.Close()
		w.Header().Set("Content-Type", "application/jsonl")
		// The length lets the client detect a truncated response.
		w.Header().Set("Content-Length", strconv.FormatInt(size, 10))
		_, _ = io.Copy(w, f)
	}))
}

// Divergences decodes the summaries of the node's exports into out.
func (c *Client) Divergences(ctx context.Context, n cluster.Node, out any) error {
	return c.call(ctx, http.MethodGet, n, "divergence", nil, out)
}

// DivergenceChanges opens the changes of an export on the node. The caller must close the reader.
// Read fails if the response is truncated.
func (c *Client) DivergenceChanges(ctx context.Context, n cluster.Node, id string) (io.ReadCloser, error) {
	host := hostPort(n.Address, n.Ports.API)
	return c.open(expect(ctx, n), "https://"+host+"/api/v1/divergence/"+id+"/changes", n.Name+" ("+host+")")
}

package cli

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// endlessMerge is the file-sync of an active node that has no room for the files of a standby.
type endlessMerge struct{ api.Files }

func (endlessMerge) Wait(_ context.Context, w cluster.FilesWait) error {
	if w.Full {
		return errors.New("alpha still merges files from other nodes")
	}
	return nil
}

// The active node waits for its merge too, but the command times out before it gets that error.
func TestAHandOverNamesTheMergeThatBlocksIt(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.Handle("/api/v1/files/", api.FilesHandler(endlessMerge{}))
	mux.HandleFunc("/api/v1/set-active", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "{}")
	})
	go func() { _ = api.ServeSocket(t.Context(), l, mux) }()

	m := &member{peers: api.NewSocketClient(socket)}
	alpha := cluster.Node{Name: "alpha", Address: "10.0.0.1"}
	err = m.handOver(t.Context(), &progress{w: io.Discard}, alpha, "beta", false)
	for _, want := range []string{"still merges", "--skip-files"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

package cli

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
)

// memberWithPeer returns a member whose requests to any node go to peer.
func memberWithPeer(t *testing.T, peer http.Handler) *member {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = api.ServeSocket(t.Context(), l, peer) }()
	return &member{peers: api.NewSocketClient(socket)}
}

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
	mux := http.NewServeMux()
	mux.Handle("/api/v1/files/", api.FilesHandler(endlessMerge{}))
	mux.HandleFunc("/api/v1/set-active", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "{}")
	})
	alpha := cluster.Node{Name: "alpha", Address: "10.0.0.1"}
	err := memberWithPeer(t, mux).handOver(t.Context(), &progress{w: io.Discard}, alpha, "beta", false)
	for _, want := range []string{"still merges", "--skip-files"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestAHandOverThatTimesOutNamesTheStartingCheck(t *testing.T) {
	ctx, timeOut := context.WithCancel(t.Context())
	defer timeOut()
	var reports atomic.Int32
	m := memberWithPeer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if reports.Add(1) > 2 { // the first two come before the wait
			timeOut()
		}
		starting := cluster.AppCheck{Name: "web", Status: cluster.AppStarting}
		_ = json.NewEncoder(w).Encode(cluster.Report{Checks: cluster.AppChecks{starting}})
	}))
	beta := cluster.Node{Name: "beta", Address: "10.0.0.2", Kind: cluster.Manager}
	err := m.waitForApplication(ctx, &progress{w: io.Discard}, beta)
	for _, want := range []string{"web", "Allow more time with --timeout"} {
		if !errors.Is(err, context.Canceled) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want the context's error with %q", err, want)
		}
	}
}

package main

import (
	"errors"
	"testing"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// The user understudy can write the host's record, which selects the database.
func TestOtherDatabasesAreRefused(t *testing.T) {
	h := &node.Host{Config: config.Defaults(), Layout: config.Paths(t.TempDir())}
	h.Record.Node.Kind = cluster.Manager
	if err := run(t.Context(), h); !errors.Is(err, node.ErrUnmanagedPostgres) {
		t.Errorf("got %v, want a refusal", err)
	}
}

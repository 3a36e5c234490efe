package node

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/registry"
)

// Every daemon can replace a token with a link, and listen on Consul's port. file-sync and
// backup-runner can read every file, and would send it there as their token.
func TestTokenFollowsNoLink(t *testing.T) {
	h, key := Host{Layout: config.Layout{SSL: t.TempDir()}}, filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(key, []byte("root's secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(key, h.secretFile(registry.HolderFileSync)); err != nil {
		t.Fatal(err)
	}
	if secret, err := h.Secret(registry.HolderFileSync); !errors.Is(err, syscall.ELOOP) {
		t.Errorf("got %q, %v; want the link refused", secret, err)
	}
}

package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// secretFile returns the path of a Consul token's secret. The daemons' secrets are next to the
// certificates. Only root can read the operator's.
func (h *Host) secretFile(holder registry.Holder) string {
	if holder == registry.HolderOperator {
		return h.Layout.OperatorToken()
	}
	return filepath.Join(h.Layout.SSL, string(holder)+".token")
}

// Secret reads the secret of a token of this node.
func (h *Host) Secret(holder registry.Holder) (string, error) {
	read := statefile.ReadWithoutLink
	if holder == registry.HolderOperator { // only root can put a link there
		read = os.ReadFile
	}
	text, err := read(h.secretFile(holder))
	switch {
	case errors.Is(err, fs.ErrPermission):
		return "", fmt.Errorf("read the token for Consul: %w; run it as root, for instance with sudo", err)
	case errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("read the token for Consul: %w; 'understudy cluster start' and 'join' create it; "+
			"if it was lost, remove this node and join it again", err)
	case err != nil:
		return "", fmt.Errorf("read the token for Consul: %w", err)
	}
	return strings.TrimSpace(string(text)), nil
}

// MakeSecrets returns the secrets of this node's Consul tokens, and creates any that are missing.
// They grant nothing until they are registered in Consul.
func (h *Host) MakeSecrets() (registry.Secrets, error) {
	all := registry.Secrets{}
	for _, holder := range registry.Holders() {
		secret, err := h.Secret(holder)
		if errors.Is(err, fs.ErrNotExist) {
			secret = registry.NewSecret()
			err = statefile.WriteText(h.secretFile(holder), []byte(secret+"\n"), 0o600)
		}
		if err != nil {
			return nil, err
		}
		all[holder] = secret
	}
	return all, nil
}

// DeleteKeys deletes the daemons' keys, certificates and tokens. It also deletes Consul's
// configuration, which repeats some of them, and the monitor's users and alerts. It is idempotent.
func (h *Host) DeleteKeys() error {
	// Keep the directory: the package set its owner and mode, and the next cluster needs them.
	files, err := filepath.Glob(filepath.Join(h.Layout.SSL, "*"))
	if err != nil {
		return fmt.Errorf("delete the keys of this node: %w", err)
	}
	for _, file := range append(files, h.Layout.ConsulConfig(), h.Layout.Users(), h.Layout.Alerts()) {
		if err := os.RemoveAll(file); err != nil {
			return fmt.Errorf("delete the keys of this node: %w", err)
		}
	}
	return nil
}

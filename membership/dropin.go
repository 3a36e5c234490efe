package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/packaging"
	"github.com/understudy-ha/understudy/services"
)

// installPostgresDropIn writes a member's drop-in for PostgreSQL's unit. Until then the unit is
// Debian's own. The server must be stopped, and the drop-in takes effect when systemd next reloads.
// A dev node needs no drop-in. The call is idempotent.
func installPostgresDropIn(h *node.Host) error {
	if h.Config.Services.IsDevMode() {
		return nil
	}
	text, err := postgresDropInText(h)
	if err != nil {
		return err
	}
	file := h.PostgresDropIn()
	if err := statefile.Install(file, text, 0o644); err != nil {
		return err
	}
	return removeDropIns(h.FormerPostgresDropIn()) // it would hide ours
}

// RenewPostgresDropIn updates the drop-in to this version's. It takes effect when PostgreSQL next
// starts. A host without a drop-in is not a member and gets none.
func RenewPostgresDropIn(ctx context.Context, h *node.Host) (renewed bool, err error) {
	old, err := os.ReadFile(h.PostgresDropIn())
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("read the drop-in for PostgreSQL's unit: %w", err)
	}
	text, err := postgresDropInText(h)
	if err != nil {
		return false, err
	}
	if _, err := os.Lstat(h.FormerPostgresDropIn()); err != nil && bytes.Equal(old, text) {
		return false, nil
	}
	if err := installPostgresDropIn(h); err != nil {
		return false, err
	}
	return true, h.Units().Reload(ctx)
}

// uninstallDropIns removes understudy's drop-ins, except that of config-helper.
func uninstallDropIns(h *node.Host) error {
	return removeDropIns(h.FormerPostgresDropIn(), h.PostgresDropIn(), foldersDropIn(h), mountsDropIn(h))
}

func removeDropIns(files ...string) error {
	for _, file := range files {
		if err := os.Remove(file); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("remove a drop-in: %w", err)
		}
		_ = os.Remove(filepath.Dir(file)) // fails if it holds the operator's drop-ins
	}
	return nil
}

// waitForAddress ends the drop-in. The loopback address of a dev node needs no such step.
const waitForAddress = `
# PostgreSQL would start without the node's address, and then never listen on it.
ExecStartPre=/usr/bin/understudy wait-for-address
`

func postgresDropInText(h *node.Host) ([]byte, error) {
	text, err := packaging.Unit(packaging.PostgresDropIn)
	if err != nil {
		return nil, err
	}
	if text, err = adaptDropIn(text, h.Config.Postgres); err != nil {
		return nil, fmt.Errorf("build the drop-in for PostgreSQL's unit: %w", err)
	}
	return []byte(text + waitForAddress), nil
}

// adaptDropIn replaces Debian 12's paths and user in the drop-in with those of this host.
func adaptDropIn(text string, is config.Postgres) (string, error) {
	was := config.DebianPostgres(15)
	for _, path := range []string{is.BinDir, is.DataDir, is.ConfigFile, is.User} {
		if services.Quote(path) != path {
			return "", fmt.Errorf("%q in understudy.yaml contains characters that a unit file cannot hold", path)
		}
	}
	return strings.NewReplacer(
		was.BinDir, is.BinDir,
		was.DataDir, is.DataDir,
		was.ConfigFile, is.ConfigFile,
		filepath.Dir(was.ConfigFile), filepath.Dir(is.ConfigFile),
		"User="+was.User+"\n", "User="+is.User+"\n",
		"Group="+was.User+"\n", "Group="+is.User+"\n",
	).Replace(text), nil
}

package membership

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/services"
)

// stopApplicationFirst is followed by the application's units. Before= would also delay their
// start, and make a cycle with a socket, or with a unit that starts before the network.
const stopApplicationFirst = `# At a shutdown, wait for the application. It may save files while it stops.
ExecStop=-+/bin/sh -c '[ "$$(systemctl is-system-running)" != stopping ] || exec systemctl stop -- "$$@"' sh`

// PermitFolders lets file-sync write to the folders of understudy.yaml from its next start on. Its
// unit makes everything else read-only. At a shutdown it makes file-sync outlast the application.
// PermitFolders is idempotent.
func PermitFolders(ctx context.Context, h *node.Host) (changed bool, err error) {
	if h.Config.Services.Manager == "exec" || !h.Record.Node.Kind.RunsApplication() {
		return false, nil
	}
	text := "# Written by understudy from understudy.yaml; changes are lost.\n[Service]\n"
	for _, f := range h.Config.Files {
		text += "ReadWritePaths=" + services.Quote("-"+f.Path) + "\n"
	}
	if units := slices.Concat(h.Config.Services.Always, h.Config.Services.Leader); len(units) > 0 {
		text += stopApplicationFirst
		for _, unit := range units {
			text += " " + services.Quote(cluster.UnitName(unit))
		}
		text += "\n"
	}
	file := foldersDropIn(h)
	if old, err := os.ReadFile(file); err == nil && string(old) == text {
		return false, nil
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return false, fmt.Errorf("let file-sync write to its folders: %w", err)
	}
	if err := statefile.WriteText(file, []byte(text), 0o644); err != nil {
		return false, err
	}
	return true, h.Units().Reload(ctx)
}

func foldersDropIn(h *node.Host) string {
	return filepath.Join(h.Layout.Units, "understudy-file-sync.service.d", "understudy.conf")
}

package membership

import (
	"cmp"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/services"
)

// stopApplicationFirst is followed by the application's services. Before= would also delay their
// start, and make a cycle with one that starts before the network. Such a service costs the
// timeout.
const stopApplicationFirst = `# At a shutdown, wait for the application. It may save files while it stops.
ExecStop=-+/bin/sh -c '[ "$$(systemctl is-system-running)" != stopping ] || exec timeout 60 systemctl stop -- "$$@"' sh`

// PermitFolders lets file-sync write to the folders of understudy.yaml from its next start on. Its
// unit makes everything else read-only. At a shutdown it makes file-sync outlast the application,
// and the folders' mounts outlast file-sync. At a boot it makes handler-runner wait for those
// mounts, or they would hide what the application has written by then. PermitFolders is idempotent.
// It reports whether file-sync needs a restart.
func PermitFolders(ctx context.Context, h *node.Host) (restart bool, err error) {
	if h.Config.Services.IsDevMode() || !h.Record.Node.Kind.RunsApplication() {
		return false, nil
	}
	order := "# Written by understudy from understudy.yaml; changes are lost.\n[Unit]\n" + afterMounts(h.Config.Files)
	text := order + "[Service]\n" + openFolders(h.Config.Files)
	var units string
	for _, unit := range h.Config.Services.Units() {
		if unit = cluster.UnitName(unit); strings.HasSuffix(unit, ".service") { // a socket stops after file-sync
			units += " " + services.Quote(unit)
		}
	}
	if units != "" {
		text += stopApplicationFirst + units + "\n"
	}
	oldOrder, _ := os.ReadFile(mountsDropIn(h))
	old, _ := os.ReadFile(foldersDropIn(h))
	if string(oldOrder) == order && string(old) == text {
		return false, nil
	}
	if err := statefile.Install(mountsDropIn(h), []byte(order), 0o644); err != nil {
		return false, err
	}
	if err := statefile.Install(foldersDropIn(h), []byte(text), 0o644); err != nil {
		return false, err
	}
	return sandboxOf(string(old)) != sandboxOf(text), h.Units().Reload(ctx)
}

// sandboxOf returns the part of a drop-in that needs a restart. A reload applies the rest.
func sandboxOf(dropIn string) string {
	_, service, _ := strings.Cut(dropIn, "[Service]\n")
	sandbox, _, _ := strings.Cut(service, stopApplicationFirst)
	return sandbox
}

// afterMounts returns the settings that start a unit after the folders' mounts, and stop it before
// them. They only order: with RequiresMountsFor=, one missing disk would stop all folders.
func afterMounts(folders []config.Folder) (text string) {
	for _, f := range folders {
		text += "After=" + strings.Join(services.MountUnits(f.Path), " ") + "\n"
	}
	return text
}

// protectedHomes are the paths that ProtectHome= names. ProtectSystem=strict leaves them writable.
var protectedHomes = []string{"/home", "/root", "/run/user"}

// openFolders returns the settings that make only the folders writable. ProtectHome= wins over
// ReadWritePaths= for the very same directory, so ReadOnlyPaths= replaces it in that case.
func openFolders(folders []config.Folder) (text string) {
	closed := slices.Clone(protectedHomes)
	for _, f := range folders {
		text += "ReadWritePaths=" + services.Quote("-"+f.Path) + "\n"
		closed = slices.DeleteFunc(closed, func(home string) bool {
			target, _ := filepath.EvalSymlinks(home) // as systemd does
			return filepath.Clean(f.Path) == cmp.Or(target, home)
		})
	}
	if len(closed) < len(protectedHomes) {
		text += "ProtectHome=no\n"
		for _, home := range closed {
			text += "ReadOnlyPaths=-" + home + "\n"
		}
	}
	return text
}

func foldersDropIn(h *node.Host) string {
	return filepath.Join(h.Layout.Units, "understudy-file-sync.service.d", "understudy.conf")
}

func mountsDropIn(h *node.Host) string {
	return filepath.Join(h.Layout.Units, "understudy-handler-runner.service.d", "understudy.conf")
}

package membership

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/configsync"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/services"
)

const configUnit = "understudy-config-helper.service"

// openConfig opens the revisions for start and join, which run as root before config-helper does.
func openConfig(h *node.Host) (*configsync.Store, error) {
	return configsync.Open(h.Layout, h.Record.Node.Name, h.EtcPaths(), 0)
}

// preflightConfig finds the paths under config: that cannot work on this host.
func preflightConfig(h *node.Host) []error {
	store, err := openConfig(h)
	if err != nil {
		return []error{err}
	}
	return store.Inspect(h.Record.Command == "start")
}

// withConfigStep inserts s after the start of Consul, if understudy.yaml has paths under config:.
func withConfigStep(h *node.Host, steps []step, s step) []step {
	if len(h.EtcPaths()) == 0 {
		return steps
	}
	consul := slices.IndexFunc(steps, func(s step) bool { return s.name == consulStep })
	return slices.Insert(steps, consul+1, s)
}

// recordConfig makes this host's files the first revision, so that a host can join at once.
func (s starting) recordConfig(ctx context.Context) error {
	store, err := openConfig(s.h)
	if err != nil {
		return err
	}
	result, err := store.Step(ctx, configsync.Round{Active: true})
	return errors.Join(err, configProblems(result.Paths))
}

// copyConfig installs the active node's configuration, before any unit is started. A leader unit
// may run already, because its package has started it. It must not load these files.
func (j *joining) copyConfig(ctx context.Context) error {
	if err := stopLeaderUnits(ctx, j.h); err != nil {
		return err
	}
	store, err := openConfig(j.h)
	if err != nil {
		return err
	}
	syncer, err := j.h.ConfigSyncer(store)
	if err != nil {
		return err
	}
	reg, err := j.h.Registry()
	if err != nil {
		return err
	}
	defer reg.Close()
	syncer.Event = j.progress
	// The active node refuses this host until it has seen the new member.
	if err := waitFor(ctx, func(ctx context.Context) (bool, string) {
		view, err := checkedView(ctx, reg)
		active, ok := view.Active()
		if err != nil || !ok {
			return false, fmt.Sprintf("no node is known to be active (%v)", err)
		}
		syncer.Role = func() configsync.Role { return configsync.Role{Sources: []cluster.Node{active}} }
		err = syncer.Round(ctx)
		return err == nil, fmt.Sprint(err)
	}); err != nil {
		return err
	}
	return errors.Join(ctx.Err(), configProblems(syncer.Status()))
}

func configProblems(paths []cluster.ConfigStatus) (err error) {
	for _, p := range paths {
		if p.Problem != "" || p.Revision.ID == "" {
			err = errors.Join(err, fmt.Errorf("%s: %s", p.Path, p.NotCurrent(p.Revision)))
		}
	}
	return err
}

// PermitConfig lets config-helper write to the paths under config:, and restarts it if they have
// changed. Its unit makes everything else read-only. PermitConfig is idempotent.
func PermitConfig(ctx context.Context, h *node.Host) error {
	if h.Config.Services.IsDevMode() || h.Record.Node.Name == "" {
		return nil
	}
	text := configDropIn(h)
	file := filepath.Join(h.Layout.Units, configUnit+".d", "understudy.conf")
	if old, err := os.ReadFile(file); string(old) == text || err != nil && len(h.EtcPaths()) == 0 {
		return nil
	}
	if err := statefile.Install(file, []byte(text), 0o644); err != nil {
		return err
	}
	units := h.Units()
	if err := units.Reload(ctx); err != nil {
		return err
	}
	return units.TryRestart(ctx, configUnit)
}

// configDropIn opens each path that is a folder. Any other path is replaced by a rename, which
// needs the folder above it. If that is /etc, the reserved paths in it stay read-only.
func configDropIn(h *node.Host) string {
	text := "# Written by understudy from understudy.yaml; changes are lost.\n[Service]\n"
	opensEtc := false
	for _, p := range h.EtcPaths() {
		dir := p.Path
		if info, err := os.Lstat(dir); err != nil || !info.IsDir() {
			dir = filepath.Dir(dir)
		}
		opensEtc = opensEtc || dir == "/etc"
		text += fmt.Sprintf("# %s %q\nReadWritePaths=%s\n", p.Path, p.Units(), services.Quote("-"+dir))
	}
	for _, path := range slices.Sorted(maps.Keys(h.Config.ReservedEtc())) {
		if info, err := os.Lstat(path); opensEtc && err == nil && info.Mode()&os.ModeSymlink == 0 {
			text += "ReadOnlyPaths=" + services.Quote("-"+path) + "\n"
		}
	}
	return text
}

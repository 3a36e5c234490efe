package membership

import (
	"context"
	"fmt"
	"strings"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/node"
)

// A node exports what it wrote in a minority when it rejoins, and a removed node never does. The
// checks in this file keep an operator from deleting such writes unawares.

const seeSaveWrites = `see "Save the writes of a minority" in docs/guides/remove.md`

// Warnings returns a warning for each kind of writes that only a member may have: those of a
// minority, and those in its exports.
func (r Removal) Warnings(ctx context.Context, view cluster.View, name string) (warnings []string) {
	n := view.Nodes[name]
	if n.Kind != cluster.Manager {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	report, err := r.Peers.Report(ctx, n)
	switch {
	case err != nil && view.MayServeMinority(name):
		warnings = append(warnings, fmt.Sprintf("%s does not answer. If it runs and is cut off, it may accept writes as a minority. "+
			"A removed node does not export those; %s", name, seeSaveWrites))
	case report.Partition.ServedBy() == name:
		warnings = append(warnings, fmt.Sprintf("%s served a minority and has not rejoined, so it may have the only copy of those writes. "+
			"A removed node does not export them; %s", name, seeSaveWrites))
	}
	if ids := report.Vitals.KeptWrites; len(ids) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s keeps writes that the cluster does not have: %s. The removal clears that alarm. "+
			`Copy them to a manager before you wipe the host; see "Save the exports of a node" in docs/guides/remove.md`, name, strings.Join(ids, ", ")))
	}
	return warnings
}

// checkNoMinorityWrites fails if this host's database may have the only copy of a minority's
// writes.
func checkNoMinorityWrites(h *node.Host) error {
	n := h.Record.Node
	if !n.Kind.HasDatabase() {
		return nil
	}
	switch served, err := handlerrunner.ReadServedMinority(h.Layout.Handler(), n.Name); {
	case err != nil:
		return fmt.Errorf("%s may have served a minority: %w", n.Name, err)
	case served:
		return fmt.Errorf("%s served a minority, and its database may have the only copy of those writes", n.Name)
	}
	return nil
}

// checkSafeToDeleteState fails if a removed host's state is the only sign of a minority's writes.
func checkSafeToDeleteState(h *node.Host) error {
	if err := checkNoMinorityWrites(h); err != nil {
		return fmt.Errorf("%w; run 'understudy cluster teardown --yes --force', which keeps the database, "+
			"and dump it with pg_dumpall before you empty this host; %s", err, seeSaveWrites)
	}
	return nil
}

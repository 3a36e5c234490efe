package cli

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/health"
	"github.com/understudy-ha/understudy/monitor/survey"
	"github.com/understudy-ha/understudy/node/statefile"
	"github.com/understudy-ha/understudy/registry"
)

// reportTimeout limits the request for a node's report. A node that misses it counts as offline.
const reportTimeout = 2 * time.Second

// report asks a node for its report, and waits for at most reportTimeout.
func (m *member) report(ctx context.Context, n cluster.Node) (cluster.Report, error) {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	return m.peers.Report(ctx, n)
}

// overview is the cluster as this host sees it.
type overview struct {
	view   cluster.View
	rows   []nodeRow
	health map[string]map[string]registry.CheckState

	snapshot health.Snapshot
	// cutOff is the reason why this host is cut off from the majority, or "". If it is set, view is
	// the last known one and health is empty.
	cutOff string
	// outdated is set if this host has seen a newer state than view.
	outdated error
}

// active returns the name of the node that accepts writes. In a pause, that node may lack the lock.
func (o overview) active() (string, error) {
	if name := o.snapshot.Active(); name != "" {
		return name, nil
	}
	n, err := active(o.view)
	if err != nil {
		return "", err
	}
	return n.Name, nil
}

// overview collects what nodes list shows. It fails if this host knows that Consul's state is
// outdated.
func (m *member) overview(ctx context.Context) (overview, error) {
	o, err := m.uncheckedOverview(ctx)
	if err == nil && o.outdated != nil {
		err = o.explainOutdated(o.outdated)
	}
	return o, err
}

// uncheckedOverview is overview for any state of Consul. It asks all nodes concurrently.
func (m *member) uncheckedOverview(ctx context.Context) (o overview, err error) {
	seen, _ := statefile.Read[cluster.View](m.host.Layout.LastView()) // empty if there is none
	if o.view, o.cutOff, err = m.knownView(ctx); err != nil {
		return o, err
	}
	o.outdated = o.view.CheckNotOlder(seen)
	if o.cutOff == "" {
		if o.health, err = registry.RetryRead(ctx, m.reg.Checks.Health); err != nil {
			return o, err
		}
	}
	names := slices.Sorted(maps.Keys(o.view.Nodes))
	o.rows = make([]nodeRow, len(names))
	o.snapshot = health.Snapshot{At: time.Now(), Self: m.host.Record.Node.Name,
		View: o.view, CutOff: o.cutOff, Nodes: make([]health.Node, len(names))}
	var asking sync.WaitGroup
	for i, name := range names {
		asking.Go(func() {
			try, cancel := context.WithTimeout(ctx, reportTimeout)
			defer cancel()
			n := survey.Ask(try, m.peers, o.view.Nodes[name])
			n.Failing = survey.Failing(o.health[name])
			r := n.Report
			o.snapshot.Nodes[i], o.rows[i] = n, rowOf(o.view, n.Node, r, n.Online)
			if o.cutOff == "" {
				o.rows[i].setChecks(o.health[name])
			}
			o.rows[i].setApplication(r, o.health[name], o.view.Maintenance())
		})
	}
	asking.Wait()
	ofActive := o.snapshot.Node(o.view.Leader.Node).Report
	for i, n := range o.snapshot.Nodes {
		o.rows[i].Files = filesRowOf(n, ofActive.Files, o.snapshot.Active() != "")
		o.rows[i].Config = configRowsOf(o.rows[i], n.Report.Config, ofActive)
	}
	return o, nil
}

// knownView reads the cluster's state. If consul-watcher finds this host cut off, it returns the
// last known state and the reason.
func (m *member) knownView(ctx context.Context) (v cluster.View, cutOff string, err error) {
	if w := m.host.Verdict(); w.Verdict.IsCutOff() {
		if v, err := statefile.Read[cluster.View](m.host.Layout.LastView()); err == nil {
			return v, w.Reason, nil
		}
	}
	v, err = m.view(ctx)
	return v, "", err
}

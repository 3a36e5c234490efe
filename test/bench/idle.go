package bench

import (
	"context"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/prometheus/procfs"

	"github.com/understudy-ha/understudy/dev"
	"github.com/understudy-ha/understudy/dev/procs"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Idle is the cost of the daemons in an idle cluster.
type Idle struct {
	Seconds   float64    `json:"seconds"`
	Nodes     []IdleNode `json:"nodes"`
	CPU       float64    `json:"cpu_percent_worst"` // of one core, on the worst node
	RSS       float64    `json:"rss_mib_worst"`
	TargetCPU float64    `json:"target_cpu_percent"`
	TargetRSS float64    `json:"target_rss_mb"`
}

// IdleNode is the cost of one node's daemons.
type IdleNode struct {
	Node    string       `json:"node"`
	CPU     float64      `json:"cpu_percent"`
	RSS     float64      `json:"rss_mib"`
	Daemons []IdleDaemon `json:"daemons"`
}

// IdleDaemon is the cost of one daemon.
type IdleDaemon struct {
	Name string  `json:"name"`
	CPU  float64 `json:"cpu_percent"` // of one core
	RSS  float64 `json:"rss_mib"`
}

var daemons = []string{"check-runner", "consul-watcher", "file-sync", "handler-runner", "monitor", "postgres-helper"}

const (
	quietPeriod = 5 * time.Second
	idleFor     = 30 * time.Second
	mebibyte    = 1 << 20
)

// idle measures the daemons of a healthy cluster without writes.
func (b *bench) idle(ctx context.Context) error {
	if _, err := b.waitHealthy(ctx, 0); err != nil {
		return err
	}
	if err := wait.Sleep(ctx, quietPeriod); err != nil {
		return err
	}
	b.printf("watching the idle daemons for %.0f s", idleFor.Seconds())
	info, err := dev.Describe(ctx, b.Dir)
	if err != nil {
		return err
	}
	before, err := daemonStats(info)
	if err != nil {
		return err
	}
	began := time.Now()
	if err := wait.Sleep(ctx, idleFor); err != nil {
		return err
	}
	after, err := daemonStats(info)
	if err != nil {
		return fmt.Errorf("a daemon exited during the measurement: %w", err)
	}
	took := time.Since(began)
	out := &Idle{Seconds: took.Seconds(), TargetCPU: 1.5, TargetRSS: 160}
	for _, n := range info.Nodes {
		node := IdleNode{Node: n.Name}
		for _, name := range daemons {
			pid := n.Pids[name]
			d := IdleDaemon{Name: name, RSS: float64(after[pid].ResidentMemory()) / mebibyte,
				CPU: 100 * (after[pid].CPUTime() - before[pid].CPUTime()) / took.Seconds()}
			node.Daemons = append(node.Daemons, d)
			node.CPU, node.RSS = node.CPU+d.CPU, node.RSS+d.RSS
		}
		out.Nodes = append(out.Nodes, node)
		out.CPU, out.RSS = max(out.CPU, node.CPU), max(out.RSS, node.RSS)
	}
	b.report.Idle = out
	return nil
}

// daemonStats returns the resource usage of every daemon, by PID.
func daemonStats(info dev.Info) (stats map[int]procfs.ProcStat, err error) {
	stats = map[int]procfs.ProcStat{}
	for _, n := range info.Nodes {
		for _, name := range daemons {
			pid, ok := n.Pids[name]
			if !ok {
				return nil, fmt.Errorf("%s does not run on %s", name, n.Name)
			}
			if stats[pid], err = procs.Stat(pid); err != nil {
				return nil, fmt.Errorf("measure %s on %s: %w", name, n.Name, err)
			}
		}
	}
	return stats, nil
}

func (i Idle) print(w io.Writer) {
	fmt.Fprintf(w, "\nidle daemons over %.0f s: at worst %.1f%% of one core (target %g%%), %.0f MiB (target %.0f MB) per node\n\n",
		i.Seconds, i.CPU, i.TargetCPU, i.RSS, i.TargetRSS)
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintf(t, "NODE\tALL\t%s\n", strings.ToUpper(strings.Join(daemons, "\t")))
	for _, n := range i.Nodes {
		line := fmt.Sprintf("%s\t%.1f%% %.0f MiB", n.Node, n.CPU, n.RSS)
		for _, d := range n.Daemons {
			line += fmt.Sprintf("\t%.1f%% %.0f MiB", d.CPU, d.RSS)
		}
		fmt.Fprintln(t, line)
	}
	t.Flush()
}

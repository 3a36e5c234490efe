package bench

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/test/periods"
	"github.com/understudy-ha/understudy/test/rig"
)

// writers is a group of concurrent writers.
type writers struct {
	list []*probe.Writer
	stop context.CancelFunc
	done chan error
}

// startWriters starts the writers. They write until end is called.
func startWriters(ctx context.Context, list ...*probe.Writer) *writers {
	ctx, stop := context.WithCancel(ctx)
	g := &writers{list: list, stop: stop, done: make(chan error, len(list))}
	for _, w := range list {
		go func() { g.done <- w.Run(ctx) }()
	}
	return g
}

// end stops the writers and returns their journals. g may be nil.
func (g *writers) end() (journals []probe.Journal, err error) {
	if g == nil {
		return nil, nil
	}
	g.stop()
	for range g.list {
		err = errors.Join(err, <-g.done)
	}
	for _, w := range g.list {
		journals = append(journals, w.Journal())
	}
	return journals, err
}

// open returns the writer whose outages are measured. It follows the node that accepts writes.
func (b *bench) open(ctx context.Context, name string) (*probe.Writer, error) {
	return probe.Open(ctx, probe.Options{Targets: b.rig.Targets(), Name: name, Every: 4 * time.Millisecond})
}

const (
	// watchInterval is how often a per-node writer writes, or retries a node that accepts no writes.
	watchInterval = 50 * time.Millisecond
	// idsEach is the size of each per-node writer's id range.
	idsEach = 1 << 32
)

// watchAll starts one writer for each node and each write timeout in limits. A writer stays with
// its node, whichever node is active. A long timeout tests how a thawed node treats a session from
// before the freeze. The table must exist.
func (b *bench) watchAll(ctx context.Context, limits ...time.Duration) (*writers, error) {
	var list []*probe.Writer
	for _, t := range b.rig.Targets() {
		for _, limit := range limits {
			b.watchers++
			w, err := probe.Open(ctx, probe.Options{Targets: []probe.Target{t}, Name: fmt.Sprintf("%s %d", t.Node, b.watchers),
				Every: watchInterval, Limit: limit, Pause: watchInterval, First: b.watchers * idsEach})
			if err != nil {
				return nil, err
			}
			list = append(list, w)
		}
	}
	return startWriters(ctx, list...), nil
}

// twoWriters returns for how long two databases acknowledged writes.
func (b *bench) twoWriters(journals []probe.Journal) (total time.Duration) {
	var writes []periods.Write
	for _, j := range journals {
		for _, a := range j.Acks {
			sent, acknowledged := a.Sent.Sub(b.began), a.At.Sub(b.began)
			writes = append(writes, periods.Write{Node: a.Node, Timeline: a.Timeline, Call: sent, Return: acknowledged})
		}
	}
	for _, o := range periods.Overlaps(periods.Group(writes)) {
		total += o.Lasted
		b.printf("%s on timeline %s and %s on timeline %s both acknowledged writes for %s",
			o.A.Node, o.A.Timeline, o.B.Node, o.B.Timeline, rig.Millis(o.Lasted))
	}
	return total
}

// verify checks that every node has every row of the journals.
func (b *bench) verify(ctx context.Context, journals []probe.Journal) error {
	s, err := b.waitHealthy(ctx, 0)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	if b.report.Writes == nil {
		b.report.Writes = &Writes{}
	}
	active, others := b.rig.SplitTargets(s.Active)
	for _, j := range journals {
		found, err := probe.Verify(ctx, j, active, others...)
		b.report.Writes.add(j, found)
		if err != nil {
			return err
		}
		for _, f := range found {
			if !f.OK() {
				return fmt.Errorf("the rows of writer %q on %s are wrong: %d lost, %d duplicated, %d unexpected",
					j.Writer, f.Node, len(f.Lost), len(f.Duplicated), len(f.Unexpected))
			}
		}
	}
	return nil
}

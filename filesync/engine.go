package filesync

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/understudy-ha/understudy/cluster"
)

// Engine syncs the folders of one node. It knows no peers until it gets a view of the cluster. Its
// methods are safe for concurrent use.
type Engine struct {
	opts    Options
	boot    boot
	folders []*folder
	network *network
	role    *role
	events  *events
	owners  *owners
	hot     *lru.Cache[string, []byte] // blocks by their hash; see hotBlocks
	changed broadcast                  // an index, a peer or the role has changed

	stateDir    stateDir
	topsChanged broadcast // a peer has announced another top, or the active node may be another
	unlinked    unlinked

	// recordedTerm is opts.Term, but serves until handler-runner has recorded the end of the term.
	recordedTerm func() cluster.Term

	cancel  context.CancelFunc
	running sync.WaitGroup
}

// Open starts syncing. A folder that does not work is no error: Report names it, the engine keeps
// trying it, and the other folders are not affected.
func Open(o Options) (*Engine, error) {
	o, err := o.complete()
	if err != nil {
		return nil, fmt.Errorf("start file sync: %w", err)
	}
	listener, err := net.Listen("tcp", o.Listen)
	if err != nil {
		return nil, fmt.Errorf("start file sync: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	e := &Engine{opts: o, stateDir: stateDir(o.StateDir), cancel: cancel, owners: newOwners(o.Ownership)}
	e.boot = currentBoot(o)
	e.unlinked.mounted.open()
	e.role = openRole(e.stateDir, o.Logger)
	e.opts.Term = rememberingLastTerm(o.Term, func(epoch cluster.Epoch) bool {
		return e.role.get().epoch > epoch || e.network.knowsEpochAfter(epoch)
	})
	if o.StartsCluster {
		e.opts.Term = servingUntilFirstTerm(e.opts.Term, func() bool {
			active := e.role.get().LastActive
			return active != "" && active != o.Name
		})
	}
	e.recordedTerm = e.opts.Term
	e.opts.Term = servingUntilReplaced(e.recordedTerm, func(epoch cluster.Epoch) bool {
		role := e.role.get()
		return role.epoch > epoch && role.active != o.Name
	})
	e.hot, _ = lru.New[string, []byte](hotBlocks) // fails only for a size below 1
	e.events = newEvents(o.Name, func(message string) { o.Record(e.role.get().epoch, message) })
	for _, f := range o.Folders {
		e.folders = append(e.folders, newFolder(e, f))
	}
	e.network = newNetwork(ctx, e)
	e.running.Go(func() { e.network.accept(listener) })
	for _, f := range e.folders {
		e.running.Go(func() { f.run(ctx) })
	}
	return e, nil
}

// Close stops syncing and waits until nothing touches the folders.
func (e *Engine) Close() {
	e.cancel()
	e.running.Wait()
	e.unlinked.close()
}

// SetView applies the members and the active node of a view. The zero view means that Consul
// cannot be read: files keep flowing, but no node resolves conflicts or confirms removals.
func (e *Engine) SetView(v cluster.View) {
	e.role.observe(v, e.opts.Name, time.Now())
	if v.Info != nil {
		e.network.setMembers(v)
	}
	for _, f := range e.folders {
		f.applyRole()
	}
	e.topsChanged.notify()
	e.changed.notify()
}

func (e *Engine) folder(id string) *folder {
	for _, f := range e.folders {
		if f.ID == id {
			return f
		}
	}
	return nil
}

// broadcast wakes all goroutines that wait for a change. The zero value is ready for use.
type broadcast struct {
	mu sync.Mutex
	c  chan struct{}
}

// next returns a channel that the next notify closes. Call it before you look at the state.
func (b *broadcast) next() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.c == nil {
		b.c = make(chan struct{})
	}
	return b.c
}

func (b *broadcast) notify() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.c != nil {
		close(b.c)
		b.c = nil
	}
}

// waitFor returns nil as soon as done reports true, or the error of ctx.
func (b *broadcast) waitFor(ctx context.Context, done func() bool) error {
	for next := b.next(); !done(); next = b.next() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-next:
		}
	}
	return nil
}

package filesync

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/filesync/folders"
	"github.com/understudy-ha/understudy/filesync/ignores"
	"github.com/understudy-ha/understudy/filesync/replica"
	"github.com/understudy-ha/understudy/filesync/versions"
	"github.com/understudy-ha/understudy/internal/wait"
)

// folder is the state of one synced folder. It outlives the sessions that work on it.
type folder struct {
	Folder
	engine   *Engine
	versions *versions.Store

	patterns    ignores.Patterns
	patternsErr error
	latePattern string // see ignores.TooLate
	tempPrefix  string // of this process' temporary files
	temps       atomic.Uint64
	indexLost   atomic.Bool // the index was lost, and the node has not been active since
	wasActive   atomic.Bool // this process has seen its node active, so that was after the boot
	hungPeers   sync.Map    // names of the peers whose folder fails, and that have not answered a request

	top         atomic.Pointer[localTop] // nil before the first scan
	updatingTop sync.Mutex

	applyingRole sync.Mutex // so that an earlier term never replaces a later one

	lastSearch straySearch // only a session that opens uses it
	silent     silentWrites

	// writing is held from the check of a file, through its change, until the index has it.
	writing sync.Mutex

	mu       sync.Mutex // guards what follows; never held during I/O
	replica  *replica.Replica
	ready    *session  // nil until the folder has been scanned, and while it does not work
	problem  error     // why it does not work
	failedAt time.Time // when it began to have problems; zero while it has none

	damaged map[string]damage // by name; guarded by mu
}

const tempMark = folders.TempPrefix + "-" // the ignore patterns always match it

func newFolder(e *Engine, config Folder) *folder {
	id := rand.Uint64()
	f := &folder{
		Folder: config, engine: e, tempPrefix: fmt.Sprintf("%s%x-", tempMark, id), damaged: map[string]damage{},
		versions: &versions.Store{Dir: e.stateDir.path("versions", config.ID), Trusted: e.stateDir.parent(), Ownership: e.opts.Ownership},
		replica:  replica.New(replica.Config{Node: e.opts.Name, Runner: e.opts.Runner, ID: id, AllowMassRemoval: config.AllowMassRemoval}),
	}
	f.patterns, f.patternsErr = ignores.Parse(config.Path, config.Ignore)
	f.latePattern = ignores.TooLate(config.Path, config.Ignore)
	return f
}

// run syncs the folder until ctx ends. After a failure it starts a new session.
func (f *folder) run(ctx context.Context) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = time.Second {
		f.setState(nil, runSession(ctx, f))
	}
}

func (f *folder) setState(ready *session, problem error) {
	f.update(func(*replica.Replica) {
		if problem == nil {
			f.failedAt = time.Time{}
		} else if f.problem == nil {
			f.failedAt = time.Now()
		}
		f.ready, f.problem = ready, problem
	})
}

// failedFor returns how long the folder has not worked, or zero.
func (f *folder) failedFor() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.failedAt.IsZero() {
		return 0
	}
	return time.Since(f.failedAt)
}

func (f *folder) state() (ready *session, problem error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ready, f.problem
}

// with calls do under the folder's lock.
func (f *folder) with(do func(*replica.Replica)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	do(f.replica)
}

// update is with for changes that other goroutines wait for.
func (f *folder) update(do func(*replica.Replica)) {
	f.with(do)
	f.engine.changed.notify()
}

func (f *folder) entry(name string) (e *replica.Entry) {
	f.with(func(r *replica.Replica) { e = r.Get(name) })
	return e
}

// applyRole passes the active node's name to the replica, and returns it. It is empty if this node
// cannot know: in a minority partition, the last view from Consul is out of date. The leader key
// also names a fenced node until its successor has the lock, and that node must decide nothing.
// Right after a boot its term may still say that it serves, so it must also have had the lock.
// After a freeze, both the term and the view are out of date; see hasSuccessor.
//
// A node takes back its unconfirmed removals when another one is active. After a minority, those
// are all that it has made. So no other node counts while this one may still win the heal, or has
// won an election that the view does not show yet.
func (f *folder) applyRole() (active string) {
	f.applyingRole.Lock()
	defer f.applyingRole.Unlock()
	term := f.engine.opts.Term()
	f.with(func(r *replica.Replica) {
		role := f.engine.role.get()
		named, elected := role.active == f.engine.opts.Name, term.Serving || term.Promoting
		fenced := named && (!role.hadLock || !elected || f.engine.hasSuccessor(term))
		mayWin := !named && (term.Undecided || elected && role.epoch < term.Epoch)
		if role.current && !term.Minority && !fenced && !mayWin {
			active = role.active
		}
		r.SetAlone(role.alone)
		r.SetActive(active)
		if !elected { // a standby replaces even open files
			r.ForgetOpen()
		}
		r.SetMinorities(currentMinority(term, r.IsActive()), term.Lost)
	})
	if active == f.engine.opts.Name {
		f.indexLost.Store(false)
		f.wasActive.Store(true)
	}
	return active
}

// tempName returns a new name in the directory of name.
func (f *folder) tempName(name string) string {
	return path.Join(path.Dir(name), fmt.Sprintf("%s%d.tmp", f.tempPrefix, f.temps.Add(1)))
}

// isLeftover reports whether an earlier process left a temporary file of this name behind.
func (f *folder) isLeftover(base string) bool {
	return strings.HasPrefix(base, tempMark) && !strings.HasPrefix(base, f.tempPrefix)
}

// fullName is how operators know a name in the folder.
func (f *folder) fullName(name string) cluster.FilePath {
	return cluster.FilePath(path.Join(string(f.Name), name))
}

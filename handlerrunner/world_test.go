package handlerrunner

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/quorum"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	pgUnit     = "postgresql"
	alwaysUnit = "app"
	leaderUnit = "web"
)

// world is a cluster in memory: real Handlers with fake adapters, and a client that writes to every
// node that accepts writes. It checks the invariants after every change.
type world struct {
	t      *testing.T
	dir    string
	ctx    context.Context // ends with the scenario
	cancel context.CancelFunc
	asked  sync.WaitGroup // operators that wait for an answer

	mu          sync.Mutex
	reg         *registry
	hosts       map[string]*host
	assignments []cluster.Assignment // every assignment that an election tried to write
	notes       []note

	events []cluster.Event
	seen   map[string]bool // violations, each reported once
	log    bytes.Buffer

	records int // grows downwards: WAL records that are no commits
	commits int
	acked   []int
	ackedBy map[string]time.Time // when each host last acknowledged a commit
	madeAt  map[int]time.Time    // by the clock of the host

	risky    []int // acknowledged in a minority: may end in an export
	exported []int // by a node that was rewound

	sim *simulation // set if a seed drives this world instead of a scenario
}

type note struct{ node, text string }

// host is one machine of the world.
type host struct {
	deadman atomic.Pointer[time.Timer]
	armed   atomic.Bool // the dead man's switch

	w         *world
	name      string
	kind      cluster.Kind
	latency   time.Duration
	pg        *fakePG
	units     *fakeUnits
	verdict   cluster.Verdict
	leaves    int
	dieAt     string // the kind of event at which it loses power
	isolateAt string // the kind of event at which it becomes unreachable
	cutFrom   *host  // only the link to that host is broken
	hangAt    string // the kind of event at which its disk hangs

	killInFence   bool        // SIGKILL hits the handler when it is about to stop PostgreSQL
	killedInFence atomic.Bool // it has; the handler can no longer change the dead man's switch

	seemsAlive bool // the probes of the others have not missed it yet

	dead        bool          // no power
	thaw        chan struct{} // if set, the host is frozen until this is closed
	isolated    bool          // its network is gone
	mute        bool          // it cannot reach Consul
	answerTakes time.Duration // in an election
	filesTake   time.Duration // to reach a standby
	expired     bool          // its agent considers the checks failed
	lateResult  bool          // the TTL of the services check ends before check-runner posts a failure
	partition   string        // if set, it reaches only hosts in the same partition
	idle        bool          // no client writes here
	clockOffset time.Duration // how far its clock is ahead; applies to commits only in simulations
	lag         time.Duration // how late it sees a change in Consul

	noWatcher        bool // consul-watcher is down
	address          cluster.AddressReport
	leaderUnitHangs  bool          // it ends only when it is killed
	noLastWriteUntil time.Time     // until then its PostgreSQL cannot report its last commit
	lastWriteTakes   time.Duration // to search its WAL for that commit
	lastWriteTransit time.Duration // its next answer about that is so long in transit
	lastWriteLatency time.Duration // and every answer so much longer

	check      atomic.Pointer[fakeCheck]
	masked     atomic.Bool // its leader unit
	unmounted  atomic.Bool // its folder
	stalled    atomic.Bool // see stallDriver and stallAnswer
	folderFull atomic.Bool
	noFileSync atomic.Bool
	holds      atomic.Bool // a mass removal
	lacksFiles atomic.Int32
	filesAgeMs atomic.Int64 // of the oldest one that it lacks
	snapshot   diskSnapshot

	handler *Handler
	stop    context.CancelFunc // of the handler
	done    chan struct{}
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, dir: t.TempDir(), hosts: map[string]*host{}, seen: map[string]bool{}, ackedBy: map[string]time.Time{}, madeAt: map[int]time.Time{}}
	w.reg = newRegistry(w)
	w.ctx, w.cancel = context.WithCancel(context.Background())
	return w
}

func (w *world) sorted() []string { return slices.Sorted(maps.Keys(w.hosts)) }

// note adds an event of a node, or of the cluster, to the transcript.
func (w *world) note(node, format string, args ...any) {
	if w.sim != nil {
		w.sim.record(node, format, args...)
		return
	}
	w.notes = append(w.notes, note{node, fmt.Sprintf(format, args...)})
}

// violation reports a violated invariant.
func (w *world) violation(format string, args ...any) {
	if w.sim != nil {
		w.sim.violate(format, args...)
		return
	}
	if text := fmt.Sprintf(format, args...); !w.seen[text] {
		w.seen[text] = true
		w.t.Errorf("at %s: %s", time.Now().Format("04:05.000"), text)
	}
}

// flow moves WAL, acknowledges commits, runs the health checks, and checks the invariants.
func (w *world) flow() {
	if w.sim != nil { // WAL has latency there; see pump
		w.sim.check()
		return
	}
	for moved := true; moved; {
		moved = false
		for _, name := range w.sorted() {
			w.hosts[name].pg.promoteIfDue()
			moved = w.hosts[name].pg.receive() || moved
		}
	}
	for name, h := range w.hosts {
		if acked := h.pg.acknowledge(); len(acked) > 0 {
			w.ackedBy[name] = time.Now()
			if h.verdict != cluster.Majority {
				w.risky = append(w.risky, acked...)
			} else {
				w.acked = append(w.acked, acked...)
			}
		}
	}
	w.reg.checks()
	w.check()
}

// check asserts the invariants of every moment.
func (w *world) check() {
	var active []string
	lock, sync := w.reg.view.Leader, w.reg.view.Sync
	for _, name := range w.sorted() {
		h := w.hosts[name]
		if h.handler != nil && !h.dead && h.handler.Mode() == cluster.MajorityMode {
			active = append(active, name)
		}
		if !h.pg.running || !h.pg.primary || !h.pg.allowsClients {
			continue
		}
		if lock.Held && lock.Node == name && (sync.Active != name || sync.Epoch != lock.Epoch) {
			w.violation("%s is open in epoch %d and the sync set is still that of epoch %d", name, lock.Epoch, sync.Epoch)
		}
		if lock.Held && lock.Node == name && h.handler != nil && h.handler.state.get().undecidedMinority(name) != nil {
			w.violation("%s is open to the whole cluster and counts as a minority's primary", name)
		}
		restored := w.reg.view.SyncIndex == w.reg.snapshot.SyncIndex                       // that is the fault itself
		atRisk := h.handler != nil && h.handler.state.get().undecidedMinority(name) != nil // a minority has no sync set
		if sync.Active == name && !restored && !atRisk && !quorum.Covers(sync, h.pg.quorum) {
			w.violation("%s waits for %s, which the published set %v does not cover", name, h.pg.quorum, sync)
		}
	}
	if len(active) > 1 {
		w.violation("%v are active at the same time", active)
	}
}

// checkData asserts that a node that accepts writes has every acknowledged commit, unless sync_mode
// is async, and that its standbys have nothing else.
func (w *world) checkData() {
	for _, name := range w.sorted() {
		p := w.hosts[name].pg
		if p.running && p.primary && p.allowsClients && w.reg.view.Leader.Node == name && w.reg.view.Leader.Ready {
			has := map[int]bool{}
			for _, r := range p.wal {
				has[r] = true
			}
			if i := slices.IndexFunc(w.acked, func(id int) bool { return !has[id] && !slices.Contains(w.exported, id) }); i >= 0 && w.reg.view.SyncMode() != cluster.Async {
				w.violation("commit %d was acknowledged and is not on %s", w.acked[i], name)
			}
		}
		if h := w.hosts[name]; h.handler != nil && w.reg.view.Leader.Node == name && w.reg.view.Leader.Ready && h.handler.Mode() == cluster.MajorityMode {
			if d := h.handler.state.get(); d.Minority != nil {
				w.violation("%s is active and has not forgotten its minority", name)
			}
		}
		if s := p.source(); s != nil && !slices.Equal(p.wal, s.wal[:len(p.wal)]) {
			w.violation("%s streams from %s and has other WAL", name, s.h.name)
		}
	}
}

// client writes to every host that takes writes, one commit at a time.
func (w *world) client() {
	for wait.Sleep(w.ctx, 10*time.Millisecond) == nil {
		w.mu.Lock()
		for _, name := range w.sorted() {
			if h := w.hosts[name]; !h.idle && h.pg.commit(w.commits+1) {
				w.commits++
			}
		}
		w.flow()
		w.mu.Unlock()
	}
}

// add creates a member. Its data directory is a clone of the active node's, if there is one. A
// runner's handler does not use it.
func (w *world) add(name string, kind cluster.Kind) *host {
	w.mu.Lock()
	defer w.mu.Unlock()
	n := len(w.hosts) + 1
	h := &host{w: w, name: name, kind: kind, verdict: cluster.Majority, latency: time.Millisecond + time.Duration(n)*137*time.Microsecond}
	h.pg = newPG(h)
	h.units = newUnits(h)
	for _, other := range w.hosts {
		if other.pg.running && other.pg.primary {
			h.pg.take(other.pg, other.pg.slotToken)
		}
	}
	w.hosts[name] = h
	w.reg.view.Nodes[name] = cluster.Node{Name: name, Kind: kind, Address: name}
	if w.reg.view.Elected.Node == "" {
		w.reg.view.Elected = cluster.Assignment{Node: name, Epoch: 1, Reason: "the cluster is started on it"}
		w.reg.view.ElectedIndex = w.reg.index + 1
	}
	w.reg.touch()
	return h
}

// setDeadman stands for the dead man's switch and for consul-watcher, which kills PostgreSQL.
func (h *host) setDeadman(until time.Time) {
	const grace = 150 * time.Millisecond // of consul-watcher
	if h.killedInFence.Load() {
		return
	}
	h.armed.Store(!until.IsZero())
	next := time.AfterFunc(time.Until(until)+grace, func() {
		h.w.mu.Lock()
		defer h.w.mu.Unlock()
		switch {
		case until.IsZero(), h.noWatcher:
		case h.handler != nil && h.handler.state.get().Paused:
			h.w.violation("the dead man's switch of %s fires in a pause", h.name)
		case h.pg.running && !h.pg.outside && !h.dead && !h.frozen():
			h.w.note(h.name, "is killed by consul-watcher")
			h.pg.stop(false)
		}
	})
	if last := h.deadman.Swap(next); last != nil {
		last.Stop()
	}
}

// start runs the handler of a host.
func (h *host) start() {
	log := slog.New(slog.NewTextHandler(&lockedLog{w: h.w}, &slog.HandlerOptions{Level: slog.LevelDebug})).With("node", h.name)
	var pg Postgres = h.pg
	if !h.kind.HasDatabase() {
		pg = runnerPG{}
	}
	var handler *Handler
	handler, err := New(Options{
		Node: h.name, Kind: h.kind, Version: "scenario", StateFile: filepath.Join(h.w.dir, h.name+".json"),
		Store: &fakeStore{h}, Locks: &fakeLocks{h}, Postgres: pg, Units: h.units,
		ViewFile: filepath.Join(h.w.dir, h.name+".view.json"),
		Peers:    &fakePeers{h}, MinorityPeers: &fakePeers{h}, Journal: &fakeJournal{h},
		Verdict:   func() cluster.VerdictReport { h.stallDriver(handler); return h.report() },
		WaitFiles: h.waitFiles,
		Files:     h.files, HasFolders: true,
		Failing:    h.failing,
		Address:    func() cluster.AddressReport { return h.address },
		Storage:    func() cluster.StorageReport { return cluster.StorageReport{Problem: h.pg.disk} },
		Services:   func() cluster.ServicesReport { return h.services(handler) },
		SetDeadman: h.setDeadman,
		Leave: func(context.Context) error {
			h.w.mu.Lock()
			defer h.w.mu.Unlock()
			if h.armed.Load() { // consul-watcher would not stop until the switch fires
				h.w.violation("%s stops its daemons while the dead man's switch is armed", h.name)
			}
			h.leaves++
			h.w.note(h.name, "leaves Consul")
			return nil
		},
		PostgresUnit: pgUnit, AlwaysUnits: h.ownUnits(alwaysUnit), LeaderUnits: h.ownUnits(leaderUnit), Log: log,
	})
	if err != nil {
		h.w.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	h.w.mu.Lock()
	h.dead, h.handler, h.stop, h.done = false, handler, cancel, done
	h.w.mu.Unlock()
	go func() {
		defer close(done)
		if err := handler.Run(ctx); err != nil {
			h.w.t.Errorf("handler of %s: %v", h.name, err)
		}
	}()
}

// ownUnits returns the units, or none on a witness.
func (h *host) ownUnits(units ...string) []string {
	if h.kind == cluster.Witness {
		return nil
	}
	return units
}

// killHandler kills only the handler.
func (h *host) killHandler() {
	h.stop()
	<-h.done
	h.w.mu.Lock()
	defer h.w.mu.Unlock()
	h.handler = nil
}

// cutPower cuts the power. The caller holds the world's lock.
func (h *host) cutPower() {
	h.dead, h.dieAt, h.handler = true, "", nil
	h.pg.stop(false)
	clear(h.units.up)
	h.stop()
}

func (h *host) frozen() bool { return h.thaw != nil }

// reachesConsul reports whether the host runs and reaches Consul.
func (h *host) reachesConsul() bool {
	if h.w.sim != nil {
		return h.w.sim.reachesConsul(h)
	}
	return !h.dead && !h.frozen() && !h.isolated && !h.mute && h.partition == ""
}

// reaches reports whether the network between two hosts works.
func (h *host) reaches(o *host) bool {
	return !h.isolated && !o.isolated && h.partition == o.partition && h.cutFrom != o && o.cutFrom != h
}

// elapse lets time pass on a host. None passes while it is frozen.
func (h *host) elapse(ctx context.Context, d time.Duration) error {
	if h.w.sim != nil {
		return nil // the simulator has waited already; see proc.enter
	}
	if err := wait.Sleep(ctx, d); err != nil {
		return err
	}
	for {
		h.w.mu.Lock()
		thaw, dead := h.thaw, h.dead
		h.w.mu.Unlock()
		switch {
		case dead:
			return errors.New("no power")
		case thaw == nil:
			return ctx.Err()
		}
		<-thaw
	}
}

func (h *host) files() cluster.FilesReport {
	if h.noFileSync.Load() {
		return cluster.FilesReport{}
	}
	if h.folderFull.Load() {
		return cluster.FilesReport{At: time.Now(), Complete: cluster.No, NoRoom: true, Problem: "no space left on device"}
	}
	if h.unmounted.Load() {
		peers := map[string]cluster.FilesLag{}
		for name, other := range h.w.hosts {
			peers[name] = cluster.FilesLag{Changes: int(other.lacksFiles.Load())}
		}
		return cluster.FilesReport{At: time.Now(), Complete: cluster.No, Broken: true, Problem: "the marker is missing", Peers: peers}
	}
	lacks := cluster.FilesLag{Changes: int(h.lacksFiles.Load()), AgeMs: h.filesAgeMs.Load()}
	report := cluster.FilesReport{At: time.Now(), Complete: cluster.TriOf(lacks.Changes == 0), Lacks: lacks}
	if h.holds.Load() {
		report.Held = []cluster.FilePath{"/data"}
	}
	return report
}

// filesArrive stands for file-sync, which has a simulator of its own.
func filesArrive(context.Context, cluster.FilesWait) error { return nil }

// waitFiles takes filesTake, as if the application had just written a large file.
func (h *host) waitFiles(ctx context.Context, _ cluster.FilesWait) error {
	h.w.mu.Lock()
	takes := h.filesTake
	h.w.mu.Unlock()
	if takes == 0 {
		return nil
	}
	if err := wait.Sleep(ctx, takes); err != nil {
		return err
	}
	h.w.mu.Lock()
	defer h.w.mu.Unlock()
	h.w.note(h.name, "has sent its files")
	return nil
}

package handlerrunner

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

var _ Postgres = (*fakePG)(nil)

// runnerPG is the Postgres of a runner or a witness. Any call other than Observe panics.
type runnerPG struct{ Postgres }

func (runnerPG) Observe(context.Context) (cluster.Database, error) {
	return cluster.Database{Running: cluster.No, Primary: cluster.No}, nil
}

const (
	systemID   = "7000000000000000001"
	recordSize = 64<<10 + 8 // bytes of WAL per commit; most records end within a page
	nobody     = "nobody"

	unitPID, outsidePID = 1, 2 // of a postmaster in its unit, and outside it
)

// errStarting means that the server has not replayed enough WAL to be consistent.
var errStarting = errors.New("the server is starting up")

var errNotStandby = errors.New("the server is not a standby")

// fakePG is a data directory and its server. WAL is a list of records, each the number of its
// commit. Other records, such as the end of a recovery, have negative numbers. The world's lock
// guards it. Methods that a Handler calls under a lock do not wait, because waiting for a mutex
// stops the clock of a synctest bubble.
type fakePG struct {
	slowDetach  time.Duration // how long Detach takes
	slowSlots   time.Duration // how long the logical slots of a promotion take
	slowRelease time.Duration // how long it takes to advance them
	slowClone   time.Duration // how much longer than a second a clone takes
	slowExport  time.Duration // how long an export copies the data directory
	slotsFull   bool          // max_replication_slots allows no new slot
	cloning     bool          // pg_basebackup streams WAL from the primary
	cloneHangs  bool          // the next clone receives nothing until its source restarts

	replay
	quorums
	collations string  // which of them differ
	keptFrom   wal.LSN // row changes before it are released
	recycled   bool    // it no longer has the WAL of a minority's fork

	h        *host
	wal      []int
	timeline wal.Timeline
	history  wal.History
	complete bool
	foreign  bool // the directory is another database's, whose server accepts no session from us

	running       bool
	sessionHangs  bool // a session ignores its termination, as in a dblink to a silent host
	frozen        bool // its processes are stopped, and the rest of the host runs
	outside       bool // it runs outside its unit
	primary       bool
	promotesLater bool // see finishReplay
	allowsClients bool
	upstream      string               // name; of a standby that may receive
	through       cluster.FencingToken // of the upstream
	slots         []string             // who may take WAL
	slotToken     cluster.FencingToken // of the slots
	pending       []int                // commits that wait for their quorum
	cleanShutdown bool                 // was shut down cleanly

	unflushed int // records at the end of wal that are not on disk yet; only in simulations
	streams       // and who gets the others; only in simulations

	unplugged  bool // its receiver cannot connect
	stalled    bool // its receiver is connected and gets nothing
	firewalled bool // no other node can connect to it
	walRemoved bool // the WAL that it needs is gone, until it is cloned

	halfOpenAt time.Time // for a second, its receiver has not noticed that the connection is gone

	disk string // the disk's problem, if any

	failRewinds, failClones int // this many of the next ones fail
	blockedExports          int // likewise
	wasteRewinds            int
	refusedRewinds          int
	hangs                   bool          // a fast shutdown does not end
	checkpoints             time.Duration // how long one takes
	failsCheckpoints        bool          // also the one at its shutdown
	failPromotes            int
	failStarts              int
	inconsistent            bool          // was rebuilt, and has no position until it streams
	resend                  time.Duration // how long each new connection repeats the start of a segment
	resentAt                time.Time
	connect                 time.Duration // from Follow until it streams
	connectsAt              time.Time
	overflowedAt            int          // after a start, it accepts no sessions until it has more records than this
	inBatch                 bool         // the next start sets overflowedAt
	skip                    wal.Timeline // the next promotion skips this many timelines
}

func newPG(h *host) *fakePG {
	return &fakePG{h: h, wal: []int{0}, timeline: 1, complete: true}
}

// lsn is the durable end of WAL.
func (p *fakePG) lsn() wal.LSN { return wal.LSN(p.durable() * recordSize) }

func (p *fakePG) position() wal.Position {
	return wal.Position{Timeline: p.timelineAt(p.durable()), LSN: p.lsn()}
}

// commit accepts a write, if it is open, and leaves it pending.
func (p *fakePG) commit(id int) bool {
	if !p.running || !p.primary || !p.allowsClients || p.frozen || p.h.frozen() || p.h.dead || len(p.pending) > 0 {
		return false
	}
	p.wal = append(p.wal, id)
	p.pending = append(p.pending, id)
	p.h.w.madeAt[id] = time.Now()
	return true
}

// acknowledge returns the pending commits, all at the end of the WAL, if the
// quorum has them.
func (p *fakePG) acknowledge() (acked []int) {
	if len(p.pending) == 0 || p.h.frozen() || !p.running {
		return nil
	}
	have := 0
	for _, s := range p.standbys() {
		if s.Flushed >= p.lsn() && slices.Contains(p.quorum.Members, s.Name) {
			have++
		}
	}
	if have < p.quorum.K {
		return nil
	}
	acked, p.pending = p.pending, nil
	return acked
}

// stop ends the server. Every session ends; whatever waited was not
// acknowledged.
func (p *fakePG) stop(clean bool) {
	if !p.running {
		return
	}
	p.h.w.flow()
	p.running, p.primary, p.pending, p.cleanShutdown = false, false, nil, clean && !p.failsCheckpoints
	p.outside, p.frozen, p.promotesLater = false, false, false
	p.closeStreams()
	p.h.w.flow()
}

// start always starts a standby.
func (p *fakePG) start() {
	p.running, p.primary, p.cleanShutdown, p.unflushed = true, false, false, 0
	p.walsenders, p.quorum = p.setting, p.setting
	if p.damagedAt > 0 {
		p.wal, p.damagedAt = p.wal[:p.damagedAt:p.damagedAt], 0
	}
	if p.inBatch {
		p.overflowedAt, p.inBatch = len(p.wal), false
	}
	p.restartReplay()
	p.h.w.flow()
}

// restartByHand is pg_ctl restart. The server keeps its role, and leaves its unit.
func (p *fakePG) restartByHand() {
	primary := p.primary
	p.stop(true)
	p.start()
	p.primary, p.outside = primary, true
}

func (p *fakePG) StopServer(context.Context, time.Duration) (int, error) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	switch {
	case p.outside:
		p.h.w.note(p.h.name, "stops PostgreSQL outside its unit")
		p.stop(true)
		return outsidePID, nil
	case p.running && (p.h.units.refuses || p.h.units.polkitHangs != ""):
		p.h.w.note(p.h.name, "stops PostgreSQL with a signal")
		p.stop(true)
		return unitPID, nil
	}
	return 0, nil
}

func (p *fakePG) Observe(ctx context.Context) (cluster.Database, error) {
	if err := p.h.elapse(ctx, 300*time.Microsecond); err != nil {
		return cluster.Database{}, err
	}
	if err := p.h.w.waitUntil(ctx, func() bool { return !p.frozen }); err != nil {
		return cluster.Database{Complete: cluster.Yes}, err
	}
	defer p.h.stallAnswer(ctx)
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	complete := cluster.TriOf(p.complete)
	switch {
	case p.foreign:
		return cluster.Database{Complete: cluster.No, SystemID: "2"}, errors.New("the role does not exist")
	case !p.running:
		return cluster.Database{Complete: complete}, cluster.ErrNotRunning
	case p.primary && !p.complete:
		return cluster.Database{Complete: complete}, errors.New("could not open global/pg_control")
	case p.stopping:
		return cluster.Database{Complete: complete}, errors.New("the database system is shutting down")
	case p.inconsistent, time.Now().Before(p.readyAt):
		return cluster.Database{Complete: complete, Starting: true}, errStarting
	case p.awaitsSnapshot() && p.source() == nil:
		return cluster.Database{Complete: complete, Starting: true, IdleAt: wal.Position{Timeline: p.timeline, LSN: 1}}, errStarting
	case p.awaitsSnapshot():
		return cluster.Database{Complete: complete, Starting: true}, errStarting
	}
	db := cluster.Database{
		Complete: complete,
		Running:  cluster.Yes, Primary: cluster.TriOf(p.primary), Position: p.received(), SystemID: systemID, InEffect: p.setting,
		PID: unitPID, Upgraded: p.upgraded,
	}
	if p.outside {
		db.PID = outsidePID
	}
	if !p.primary {
		db.Upstream, db.Streaming = p.upstream, time.Since(p.halfOpenAt) < time.Second
		p.observeReplay(&db)
	}
	if p.primary {
		db.Standbys = p.standbys()
	} else if s := p.source(); s != nil {
		ahead := s.h.clockOffset - p.h.clockOffset
		db.Streaming, db.Lag, db.Ahead = true, db.Lag+int64(s.lsn()-p.lsn()), &ahead
		db.Receiving = p.lsn() - wal.LSN(max(0, time.Until(p.resentAt))/time.Second)
	}
	return db, nil
}

func (p *fakePG) Promote(ctx context.Context) (wal.Position, error) {
	if p.h.w.sim == nil { // the simulator has waited already
		if err := p.finishReplay(ctx); err != nil {
			return wal.Position{}, err
		}
		if err := p.resetUnlogged(ctx); err != nil {
			return wal.Position{}, err
		}
	}
	if err := p.h.elapse(ctx, 40*time.Millisecond); err != nil {
		return wal.Position{}, err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if !p.running {
		return wal.Position{}, cluster.ErrNotRunning
	}
	if p.damagedAt > 0 {
		return wal.Position{}, cluster.ErrDamagedWAL
	}
	if p.failPromotes > 0 {
		p.failPromotes--
		return wal.Position{}, errors.New("the server did not accept the request")
	}
	if !p.primary {
		if p.allowsClients {
			p.h.w.violation("%s is promoted with clients, which can commit before the slots for an export exist", p.h.name)
		}
		p.endRecovery()
	}
	return wal.Position{Timeline: p.timeline, LSN: p.history[len(p.history)-1].LSN}, nil
}

func (p *fakePG) endRecovery() {
	p.unflushed = 0
	p.history = append(slices.Clone(p.history), wal.Fork{Timeline: p.timeline, LSN: p.lsn()})
	if p.timeline += p.skip; p.skip > 0 { // as happens in PostgreSQL, the last one that was skipped is an ancestor
		p.history = append(p.history, wal.Fork{Timeline: p.timeline, LSN: p.lsn()})
	}
	p.timeline++
	p.primary, p.skip, p.replay = true, 0, replay{}
	p.h.w.records--
	p.wal = append(p.wal, p.h.w.records)
	p.h.w.flow()
}

func (p *fakePG) SetQuorum(ctx context.Context, q cluster.Quorum) error {
	if err := p.h.elapse(ctx, 2*time.Millisecond); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if !p.running {
		return cluster.ErrNotRunning
	}
	defer p.h.w.flow()
	return p.change(q, p.primary)
}

func (p *fakePG) AllowClients(ctx context.Context, open bool) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if !p.running {
		return cluster.ErrNotRunning
	}
	if p.allowsClients = open; !open {
		p.pending, p.waiting = nil, nil
	}
	p.h.w.flow()
	var err error
	for !open && p.primary && p.sessionHangs && err == nil {
		p.h.w.mu.Unlock()
		err = wait.Sleep(ctx, 101*time.Millisecond)
		p.h.w.mu.Lock()
	}
	return err
}

func (p *fakePG) Checkpoint(ctx context.Context) error {
	if err := p.h.elapse(ctx, 5*time.Millisecond+p.checkpoints); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if !p.running {
		return cluster.ErrNotRunning
	}
	if p.failsCheckpoints {
		return errors.New("checkpoint request failed")
	}
	p.quorum = p.walsenders
	return nil
}

func (p *fakePG) Detach(ctx context.Context) (wal.Position, error) {
	if p.slowDetach > 0 {
		if err := p.h.elapse(ctx, p.slowDetach); err != nil {
			return wal.Position{}, err
		}
	}
	if p.h.isolated { // the receiver waits for its upstream
		if err := p.h.elapse(ctx, 50*time.Millisecond); err != nil {
			return wal.Position{}, err
		}
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.running && p.primary {
		return wal.Position{}, errNotStandby
	}
	p.upstream, p.unflushed = "", 0
	p.hangUp()
	switch {
	case !p.running:
		return wal.Position{}, cluster.ErrNotRunning
	case p.inconsistent, time.Now().Before(p.readyAt), p.awaitsSnapshot():
		return wal.Position{}, errStarting
	}
	return p.received(), nil
}

func (p *fakePG) Follow(_ context.Context, upstream cluster.Upstream) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.running && p.primary {
		return errNotStandby
	}
	if p.erasesTornRecord(upstream) || p.skip > 0 { // it must not head for a timeline that does not exist
		p.skip = 0
		p.stop(true)
	}
	// A standby with an unknown position may connect to an open active node, if that node does not
	// count its confirmations.
	// An active node that has restarted counts nothing: it is a standby until the next epoch.
	l := p.h.w.reg.view.Leader
	if u := p.h.w.hosts[upstream.Name]; p.running && u != nil && l.Held && l.Node == u.name && (u.pg.primary || !l.Ready) &&
		slices.Contains(u.pg.quorum.Members, p.h.name) && p.divergedFrom(u.pg) {
		p.h.w.violation("%s, at %s, is pointed at %s, at %s, which would count what it has as confirmed", p.h.name, p.position(), u.name, u.pg.position())
	}
	p.upstream, p.through, p.resentAt = upstream.Name, upstream.FencingToken, time.Now().Add(p.resend)
	p.connectsAt = time.Now().Add(p.connect)
	_ = p.change(cluster.Quorum{Members: []string{nobody}, K: 1}, false) // it fails only on a primary
	p.h.w.note(p.h.name, "follows %s", upstream.Name)
	if !p.running {
		return cluster.ErrNotRunning
	}
	p.h.w.flow()
	return nil
}

func (p *fakePG) EnsureSlots(ctx context.Context, t cluster.FencingToken, nodes []string) error {
	if err := p.h.elapse(ctx, time.Millisecond); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.slotsFull && len(without(nodes, p.slots...)) > 0 {
		return errors.New("all replication slots are in use")
	}
	p.slots, p.slotToken = slices.Clone(nodes), t
	for name, st := range p.out {
		if !p.sendsTo(st.to) {
			st.gone = true
			delete(p.out, name)
		}
	}
	p.h.w.flow()
	return nil
}

func (p *fakePG) History(_ context.Context, tl wal.Timeline) (wal.History, error) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if tl != p.timeline {
		return nil, fmt.Errorf("timeline %d is not known, only %d", tl, p.timeline)
	}
	return slices.Clone(p.history), nil
}

func (p *fakePG) Complete(context.Context) (bool, error) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	return p.complete, nil
}

func (p *fakePG) FinalPosition(ctx context.Context) (wal.Position, error) {
	if err := p.h.elapse(ctx, time.Millisecond); err != nil {
		return wal.Position{}, err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.running || !p.cleanShutdown {
		return wal.Position{}, errors.New("the server was not shut down cleanly")
	}
	return p.position(), nil
}

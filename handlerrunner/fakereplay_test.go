package handlerrunner

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const segmentSize = 16 << 20

// replay is how a standby lags behind the WAL that it has received.
type replay struct {
	backlog     time.Duration // the time that replay needs; a restart begins it again
	replayBegan time.Time
	unreplayed  int64 // bytes that it reports as lag, while it keeps streaming
	conflict    bool  // a query blocks replay
	overdue     bool  // for longer than max_standby_streaming_delay, so that no observation shows it
	paused      bool  // an operator has paused replay
	lowLimit    bool  // max_connections is configured lower than on the primary
	needsStart  bool  // replay has paused for that reason
	upgraded    bool  // a package has replaced the program of the running server
	notDiverged bool  // a rewind has found nothing to do
	tornRecord  bool  // the received WAL ends inside a record
	tornSegment bool  // and at the end of a segment; that prevents streaming, even after a restart
	damagedAt   int   // replay cannot get past this many records; a restart forgets the others

	hungAt  wal.LSN // replay never gets further, although WAL arrives
	stopped bool    // by a signal, so that a restart ends the hang

	startTakes time.Duration // the crash recovery of the next start
	readyAt    time.Time

	unlogged   int  // relations that a promotion resets, one a second
	reset      int  // how many of them it has reset
	resetHangs bool // after the last one
}

func (r *replay) lagBy(d time.Duration) { r.backlog, r.replayBegan = d, time.Now() }

func (r *replay) remaining() time.Duration { return max(0, r.backlog-time.Since(r.replayBegan)) }

// replaying reports whether there is WAL left to replay. Until then PostgreSQL neither connects to
// a primary nor finishes a promotion.
func (r *replay) replaying() bool {
	return r.remaining() > 0 || r.conflict || r.paused || r.needsStart || r.hungAt > 0
}

func (r *replay) restartReplay() {
	r.readyAt, r.startTakes = time.Now().Add(r.startTakes), 0
	if r.stopped {
		r.hungAt, r.stopped = 0, false
	}
	if r.remaining() > 0 {
		r.lagBy(r.backlog)
	}
	r.conflict, r.paused, r.needsStart, r.tornRecord, r.notDiverged, r.upgraded = false, false, false, false, false, false
}

// raiseLimit is a primary that has started with a higher max_connections.
func (w *world) raiseLimit() {
	for _, h := range w.hosts {
		if h.pg.source() != nil {
			h.pg.lowLimit, h.pg.needsStart = true, true
		}
	}
}

// received is the position that the server reports.
func (p *fakePG) received() wal.Position {
	at := p.position()
	if p.tornRecord && p.tornSegment {
		at.LSN = (at.LSN/segmentSize + 1) * segmentSize
	} else if p.tornRecord {
		at.LSN += recordSize / 2
	}
	return at
}

// erasesTornRecord reports whether Follow has erased a record, so that the server must restart.
func (p *fakePG) erasesTornRecord(up cluster.Upstream) bool {
	if !p.running || !p.tornSegment || up.ElectedAt.Timeline == 0 {
		return false
	}
	p.tornSegment = false
	p.h.w.note(p.h.name, "erases a torn record")
	return true
}

func (p *fakePG) observeReplay(db *cluster.Database) {
	db.Replayed = p.lsn() - wal.LSN(p.remaining()/(10*time.Millisecond))
	if p.damagedAt > 0 {
		db.Replayed = wal.LSN(p.damagedAt * recordSize)
	}
	db.Lag, db.StartupFiles = p.unreplayed, uint32(p.reset)
	if p.hungAt > 0 {
		db.Replayed, db.Lag = p.hungAt, int64(p.lsn()-p.hungAt)
	}
	db.ReplayBlocked = p.conflict && !p.overdue || p.paused || p.needsStart
	if p.conflict && p.overdue {
		db.Lag = recordSize
	}
	if p.needsStart {
		db.LowLimit = "max_connections"
	}
}

// finishReplay is the first step of a promotion. It ends the queries that are in the way. If
// its caller gives up, the server still promotes when it has replayed.
func (p *fakePG) finishReplay(ctx context.Context) error {
	err := p.h.w.waitUntil(ctx, func() bool {
		p.conflict, p.paused = false, false
		return !p.running || p.primary || !p.replaying()
	})
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	p.promotesLater = err != nil && p.running
	return err
}

// resetUnlogged is the second step of a promotion. Each promotion begins it again.
func (p *fakePG) resetUnlogged(ctx context.Context) error {
	began := time.Now()
	return p.h.w.waitUntil(ctx, func() bool {
		p.reset = min(p.unlogged, int(time.Since(began)/time.Second))
		return p.reset == p.unlogged && !p.resetHangs
	})
}

// promoteIfDue finishes a promotion whose caller has given up.
func (p *fakePG) promoteIfDue() {
	if p.promotesLater && !p.primary && !p.replaying() {
		p.promotesLater = false
		p.endRecovery()
	}
}

func (p *fakePG) UnblockReplay(_ context.Context, resume bool) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if resume && p.needsStart {
		p.h.w.violation("%s resumes replay with a limit that is too low", p.h.name)
	}
	p.conflict, p.paused = false, p.paused && !resume
	p.h.w.flow()
	return nil
}

// waitUntil polls done under the world's lock.
func (w *world) waitUntil(ctx context.Context, done func() bool) error {
	for {
		w.mu.Lock()
		ok := done()
		w.mu.Unlock()
		if ok {
			return nil
		}
		if err := wait.Sleep(ctx, 47*time.Millisecond); err != nil {
			return err
		}
	}
}

func (p *fakePG) PrepareStart(context.Context) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	p.lowLimit = false
	return nil
}

func (p *fakePG) CheckCompatibility(context.Context) (string, error) {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	return p.collations, nil
}

// quorums are the stages in which synchronous_standby_names takes effect.
type quorums struct {
	setting    cluster.Quorum // what the server shows
	walsenders cluster.Quorum // what the WAL senders use
	quorum     cluster.Quorum // what commits wait for

	checkpointHangs bool // only in simulations
	failQuorums     int  // this many of the next changes time out after the setting has changed
	overridden      bool // another file turns the setting off
}

// change takes effect as late as it may in PostgreSQL, where only the checkpointer makes sessions
// begin to wait.
func (q *quorums) change(to cluster.Quorum, primary bool) error {
	if q.overridden {
		return errors.New("the walsenders have not read the setting in time")
	}
	if q.setting = to; primary && q.failQuorums > 0 {
		q.failQuorums--
		return errors.New("the walsenders have not read the setting in time")
	}
	if q.walsenders = to; !primary || q.quorum.K > 0 {
		q.quorum = to
	}
	return nil
}

func (p *fakePG) PrepareCatchUp(context.Context) error {
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	p.h.w.note(p.h.name, "prepares a WAL catch-up")
	return nil
}

func (p *fakePG) PreparePromotion(ctx context.Context, t cluster.FencingToken, nodes []string, q cluster.Quorum) error {
	return preparePromotion(ctx, p, t, nodes, q)
}

// preparePromotion takes three steps, so that a fault can come between them.
func preparePromotion(ctx context.Context, pg Postgres, t cluster.FencingToken, nodes []string, q cluster.Quorum) error {
	if err := pg.EnsureSlots(ctx, t, nodes); err != nil {
		return err
	}
	if err := pg.SetQuorum(ctx, q); err != nil {
		return err
	}
	return pg.AllowClients(ctx, false)
}

// awaitsSnapshot reports whether the WAL ends inside a transaction with many subtransactions.
func (p *fakePG) awaitsSnapshot() bool { return len(p.wal) <= p.overflowedAt }

func (p *fakePG) Recover(ctx context.Context, own wal.Timeline) error {
	if err := p.h.elapse(ctx, time.Second); err != nil {
		return err
	}
	p.h.w.mu.Lock()
	defer p.h.w.mu.Unlock()
	if p.running || own != p.timeline {
		return errors.New("the server runs, or has another timeline")
	}
	p.wal = append(p.wal, -1_000_000-len(p.wal)) // the checkpoint
	p.h.w.note(p.h.name, "runs crash recovery")
	return nil
}

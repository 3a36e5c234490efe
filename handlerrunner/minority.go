package handlerrunner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// minorityElectionEvery is how often a minority repeats its election, to notice changes.
	minorityElectionEvery = time.Second
	// minorityElectionRetry is the pause after one without a result. The nodes of a minority find
	// out one after the other that they are cut off.
	minorityElectionRetry = 300 * time.Millisecond
	// minorityDeadman is how long a minority's node serves without handler-runner. No lease ends
	// there, so it can be long enough for a restart.
	minorityDeadman = 10 * time.Second
	// minoritySilence is how long it serves while PostgreSQL's state is unknown. No session check
	// ends that wait, as one does on the active node.
	minoritySilence = 5 * time.Second
	// minorityConnect is how long its standby may take to stream. It first fetches a history file for
	// each skipped timeline, and starts over if it is detached.
	minorityConnect = 30 * time.Second
)

// minority runs a partition that is cut off from Consul's majority. Its nodes elect one of them
// without Consul. That node accepts writes, which are at risk until the partition is healed.
type minority struct {
	*Options
	state       *stateStore
	view        *viewCache
	db          *localDatabase
	lease       *leaseKeeper
	failsafe    *failsafe
	eligibility *eligibility
	promoter    *promoter
	task        *task

	mu         sync.Mutex
	elected    cluster.Tri // this node is to serve the minority
	candidate  bool        // it has won a first round of answers, and is collecting the second
	cutOffAt   time.Time   // when this node was last known to be cut off
	lastError  string      // of the last election
	followedAt time.Time   // when this node last began to follow a minority's primary
}

// observe takes consul-watcher's verdict, and reports whether this node is elected to serve.
func (m *minority) observe(v cluster.Verdict) cluster.Tri {
	m.mu.Lock()
	defer m.mu.Unlock()
	if v == cluster.Majority || v == cluster.Isolated {
		m.elected = cluster.Unknown // the next partition may have other members
	}
	if v.IsCutOff() {
		m.cutOffAt = time.Now()
	}
	return m.elected
}

func (m *minority) lastCutOff() time.Time {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.cutOffAt
}

func (m *minority) setElected(elected cluster.Tri) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.elected = elected
}

func (m *minority) setCandidate(candidate bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.candidate = candidate
}

// renewDeadman moves the dead man's switch ahead, if the node is in the state minority. Without
// handler-runner, nothing else would fence the node when the partition heals.
func (m *minority) renewDeadman() {
	m.lease.armDeadmanIf(time.Now().Add(m.view.stretch(minorityDeadman)), func() bool {
		return m.state.get().State == cluster.ActiveMinority
	})
}

// keepRenewingDeadman runs beside the driver, which may wait a long time for a slow unit.
func (m *minority) keepRenewingDeadman(ctx context.Context) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = tick {
		m.renewDeadman()
	}
}

// answer implements Handler.MinorityVote.
func (m *minority) answer(ctx context.Context) (election.Answer, error) {
	m.state.changing.Lock()
	defer m.state.changing.Unlock()
	a := election.Answer{Node: m.Node, Verdict: m.Verdict().Verdict}
	if valid, _ := m.lease.valid(time.Now()); valid || m.failsafe.confirmedNode() != "" {
		a.Verdict = cluster.Majority // failsafe confirmations keep a lease alive
	}
	if a.Verdict != cluster.Minority || !m.Kind.HasDatabase() { // a witness only gives its verdict
		return a, nil
	}
	if m.state.get().servesMinority() {
		return m.describe(ctx, a)
	}
	if at, ok := m.streamsFromPrimary(ctx); ok { // that node stays, so no position has to be final
		a.Position = at
		return m.describe(ctx, a)
	}
	m.db.setFollowedEpoch(0)
	at, err := m.Postgres.Detach(ctx)
	if err != nil {
		return a, fmt.Errorf("minority election: %w", err)
	}
	a.Position = at
	return m.describe(ctx, a)
}

// streamsFromPrimary reports whether this node streams from the minority's primary or is about to,
// and where it is.
func (m *minority) streamsFromPrimary(ctx context.Context) (wal.Position, bool) {
	view, own := m.view.get(), m.state.get().Minority
	if own == nil || !slices.Contains(m.Verdict().Reached, own.Active) {
		return wal.Position{}, false
	}
	db, err := m.Postgres.Observe(ctx)
	return db.Position, err == nil && m.streamsOrConnects(db) && db.Upstream == view.Nodes[own.Active].Address
}

func (m *minority) streamsOrConnects(db cluster.Database) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return db.Streaming || db.Upstream != "" && time.Since(m.followedAt) < minorityConnect
}

// describe completes an answer.
func (m *minority) describe(ctx context.Context, a election.Answer) (election.Answer, error) {
	view, db, state := m.view.get(), m.db.cached(), m.state.get()
	a.Partition, a.SystemID = state.Minority, db.SystemID
	a.Files, a.Lacks = m.Files().ForElection()
	if state.servesMinority() {
		a.Position = db.Position
	}
	a.Origins = state.Origins.UpTo(a.Position.Timeline)
	m.mu.Lock()
	a.Serving = state.servesMinority() || m.candidate || m.elected == cluster.Yes
	m.mu.Unlock()
	var err error
	if a.History, err = m.Postgres.History(ctx, a.Position.Timeline); err != nil {
		return a, err
	}
	a.Complete = m.db.isComplete(ctx)
	if mode := view.Options(m.Node).Get("minority_mode"); mode != string(cluster.MinorityActive) {
		a.NotReady = "its minority_mode is " + mode
	} else {
		a.Warning = cmp.Or(m.eligibility.electionWarning(), m.eligibility.staleFiles())
	}
	return a, nil
}

// startElection runs a minority election as the task. Its winner continues without a pause.
func (m *minority) startElection(ctx context.Context) {
	m.task.startIfDue(ctx, cluster.ElectMinority, m.elect, func(err error) {
		text, standby := "", m.state.get().State == cluster.Standby
		if err != nil {
			text = err.Error()
		}
		m.mu.Lock()
		changed, justWon := text != m.lastError, m.elected == cluster.Yes && standby
		m.lastError = text
		m.mu.Unlock()
		if changed && err != nil {
			m.Log.Warn("minority election failed", "error", err)
		}
		switch {
		case err != nil:
			m.task.backOff(minorityElectionRetry)
		case !justWon:
			m.task.backOff(minorityElectionEvery)
		}
	})
}

// elect chooses the minority's primary among the nodes that this one reaches. The others follow it.
//
// Answers may change between the elections of two nodes, so that each would choose itself. A winner
// therefore marks itself as a candidate and asks again. Of two candidates, at least one sees the
// other.
func (m *minority) elect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	view := m.view.get()
	answers, silent := m.collect(ctx, view)
	out := election.ElectInMinority(view, answers)
	serving := m.state.get().servesMinority()
	if silent == nil && !serving && out.Winner == m.Node {
		m.setCandidate(true)
		defer m.setCandidate(false)
		answers, silent = m.collect(ctx, view)
		if rival := slices.IndexFunc(answers, func(a election.Answer) bool { return a.Serving && a.Node != m.Node }); rival >= 0 {
			return fmt.Errorf("%s is also a candidate", answers[rival].Node)
		}
		out = election.ElectInMinority(view, answers)
	}
	if silent != nil && !serving {
		return silent
	}
	find := func(name string) int {
		return slices.IndexFunc(answers, func(a election.Answer) bool { return a.Node == name })
	}
	own := find(m.Node)
	if own < 0 && silent != nil { // this node serves, and must not lose to its standby while PostgreSQL is slow
		self := election.Answer{Node: m.Node, Verdict: cluster.Minority, Serving: true}
		self.Partition = m.state.get().Minority
		out = election.ElectInMinority(view, append(answers, self))
	}
	if out.Winner != "" || out.Majority != "" {
		m.setElected(cluster.TriOf(out.Winner == m.Node))
	}
	if out.Winner == "" {
		return fmt.Errorf("no node can serve this minority: %s", out.Explain())
	}
	if out.Winner == m.Node {
		return nil
	}
	if own < 0 {
		return silent // this node serves and cannot report its position, or it was removed
	}
	return m.follow(ctx, view, answers[find(out.Winner)], answers[own])
}

// collect asks every node that consul-watcher reaches. silent is the error of one that did not
// answer.
func (m *minority) collect(ctx context.Context, view cluster.View) (answers []election.Answer, silent error) {
	reached := m.Verdict().Reached
	type reply struct {
		election.Answer
		err error
	}
	replies := make(chan reply, len(reached))
	for _, name := range reached {
		go func() {
			var r reply
			if name == m.Node {
				r.Answer, r.err = m.answer(ctx)
			} else {
				r.Answer, r.err = m.MinorityPeers.MinorityVote(ctx, view.Nodes[name])
			}
			replies <- r
		}()
	}
	for range reached {
		if r := <-replies; r.err != nil {
			silent = fmt.Errorf("minority election: %w", r.err)
		} else {
			answers = append(answers, r.Answer)
		}
	}
	return answers, silent
}

// follow makes this node a standby of the minority's primary, if its WAL allows that. Nothing is
// rewound during a partition.
func (m *minority) follow(ctx context.Context, view cluster.View, primary, own election.Answer) error {
	own.Origins = m.state.get().Origins.UpTo(own.Position.Timeline)
	if m.streamsOrConnects(m.db.cached()) {
		return m.state.exclusively(func() error { return m.state.copyServed(primary.Partition) })
	}
	if !canFollow(primary, own) {
		return nil
	}
	m.state.changing.Lock()
	defer m.state.changing.Unlock()
	if err := m.state.setMinority(primary.Partition); err != nil {
		return err
	}
	if err := m.state.recordOrigins(primary.Origins); err != nil {
		return err
	}
	if err := m.Postgres.Follow(ctx, cluster.Upstream{Node: view.Nodes[primary.Node], FencingToken: primary.Partition.FencingToken()}); err != nil {
		return err
	}
	m.mu.Lock()
	m.followedAt = time.Now()
	m.mu.Unlock()
	m.Log.Info("following in the minority", "upstream", primary.Node)
	return m.Postgres.AllowClients(ctx, true)
}

// canFollow reports whether a node's WAL leads to that of the minority's primary, without a
// timeline collision. A primary that has not been promoted yet answers with its old timeline, and
// the other node may be further on that.
func canFollow(primary, own election.Answer) bool {
	ahead := own.Position.Timeline == primary.Position.Timeline && own.Position.LSN > primary.Position.LSN
	sameOrigins := slices.Equal(own.Origins, primary.Origins.UpTo(own.Position.Timeline))
	return primary.Serving && primary.Partition != nil && !ahead && sameOrigins &&
		primary.History.IsAncestor(primary.Position.Timeline, own.Position, own.History)
}

// startServing runs the promotion for a minority as the task.
func (m *minority) startServing(ctx context.Context) {
	m.task.startIfDue(ctx, cluster.ServeMinority, m.serve, m.promoter.finish)
}

// serve opens this node to the minority's clients. Their commits wait for no standby.
func (m *minority) serve(ctx context.Context) error {
	if m.state.get().servesMinority() {
		return nil // the driver decided just before the last task ended
	}
	view := m.view.get()
	db, err := m.Postgres.Observe(ctx)
	if err != nil {
		return err
	}
	if err := m.Postgres.SetQuorum(ctx, cluster.Quorum{}); err != nil {
		return fmt.Errorf("serve the minority: %w", err)
	}
	if db.Primary == cluster.No { // otherwise this daemon has restarted while the node served
		ctx, cancel := m.db.replay.withTimeout(ctx, view.Options(m.Node).Stretch(promoteTimeout))
		defer cancel()
		if err := m.promote(ctx, view); err != nil {
			return fmt.Errorf("serve the minority: %w", withCause(ctx, err))
		}
	}
	m.db.startKeepingChanges(ctx, m.view.stretch(keepTimeout))
	// PostgreSQL logs no hint on a page that is dirty from its time as a standby. A rewind would
	// keep such hints, and they would hide rows.
	if err := m.Postgres.Checkpoint(ctx); err != nil {
		return fmt.Errorf("serve the minority: %w", err)
	}
	if err := m.Postgres.AllowClients(ctx, true); err != nil {
		return fmt.Errorf("serve the minority: %w", err)
	}
	m.promoter.finish(nil)
	m.Journal.Write(cluster.EventMinority, view.Elected.Epoch,
		fmt.Sprintf("%s serves the minority: its writes are at risk until the partition heals", m.Node), m.Verdict())
	return nil
}

// promote ends recovery, on a timeline that only this node uses. It denies clients first: an
// export would lack what they commit before startKeepingChanges.
func (m *minority) promote(ctx context.Context, view cluster.View) error {
	earlier := m.state.get().Minority
	cutOffAt := time.Now().Add(-view.Options(m.Node).Duration("minority_after"))
	at, err := m.db.detach(ctx) // the standby may have connected again since the election
	if err != nil {
		return err
	}
	own := cluster.Partition{Fork: at, Since: cutOffAt, ServedAt: time.Now().UTC()}
	if earlier != nil {
		own = *earlier // no WAL of the cluster has come since
	}
	own.Active, own.Epoch = m.Node, view.Elected.Epoch
	if err := m.Postgres.AllowClients(ctx, false); err != nil {
		return err
	}
	if err := m.Postgres.EnsureSlots(ctx, own.FencingToken(), m.otherManagers(view)); err != nil {
		return err
	}
	gap := view.TimelinesToSkip(m.Node, at.Timeline, m.state.get().MinorityTimeline)
	err = m.state.exclusively(func() error {
		m.state.set(func(n *nodeState) { n.beginMinorityTimeline(m.Node, at.Timeline, at.Timeline+wal.Timeline(gap)+1) })
		return m.state.setMinority(&own)
	})
	if err != nil {
		return err
	}
	if err := m.Postgres.SkipTimelines(ctx, gap); err != nil {
		return err
	}
	_, err = m.db.promote(ctx)
	return err
}

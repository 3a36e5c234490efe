package handlerrunner

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
	"github.com/understudy-ha/understudy/node/statefile"
)

// savedState is the content of the state file: what a node must know after a crash.
type savedState struct {
	State  cluster.State `json:"state"`
	Paused bool          `json:"paused"` // as last read from Consul
	// LockEpoch is the latest epoch for which this node took the leader lock.
	LockEpoch cluster.Epoch `json:"lock_epoch"`

	// Promise is the lowest epoch whose WAL this node may receive.
	Promise cluster.Epoch `json:"promise"`
	// PromiseIndex is the index of the free leader key that the election behind Promise read.
	PromiseIndex uint64 `json:"promise_index"`

	// Origins are the promotions in this node's WAL that a later active node may not know, oldest
	// first. That node could make a timeline with the same number, and PostgreSQL cannot tell the
	// two apart. An origin is recorded before its first WAL, and dropped when its node has opened
	// to clients: k standbys have the timeline then, so every election sees it.
	Origins cluster.Origins `json:"origins,omitempty"`
	// DroppedOrigin is the last origin that was dropped; see originsAgainst.
	DroppedOrigin cluster.Origin `json:"dropped_origin,omitzero"`
	// Opened are the timelines on which this node accepted writes as the active node, since its
	// data directory was last rebuilt. Their WAL may exist nowhere else.
	Opened []wal.Timeline `json:"opened,omitempty"`
	// Rebuilt is true from a rewind or a clone until the server is consistent. Until then it needs
	// WAL, and cannot report its position.
	Rebuilt bool `json:"rebuilt,omitempty"`
	// Unreplayable is a position with which this node has won an election, and which its replay has
	// then failed to reach. PostgreSQL forgets that position when it restarts.
	Unreplayable wal.Position `json:"unreplayable,omitzero"`

	// Minority is the minority partition whose WAL this node has, until the partition is healed.
	Minority *cluster.Partition `json:"minority,omitempty"`
	// MinorityLost is true once the cluster has decided against that minority's database.
	MinorityLost bool `json:"minority_lost,omitempty"`
	// MinorityTimeline is the last timeline that this node made for a minority.
	MinorityTimeline wal.Timeline `json:"minority_timeline,omitempty"`
	// FirstTerm is cluster.Term.FirstID, from a minority until this node opens as the active node.
	FirstTerm string `json:"first_term,omitempty"`
	// WithholdsFiles is true while file-sync must withhold what this node's minority has replaced.
	WithholdsFiles bool `json:"withholds_files,omitempty"`
	// LostTerm is cluster.Term.Lost.
	LostTerm string `json:"lost_term,omitempty"`
}

// termID returns cluster.Term.ID.
func (s savedState) termID() string {
	if s.LockEpoch == 0 && s.MinorityTimeline == 0 {
		return ""
	}
	return fmt.Sprintf("epoch %d, minority timeline %d", s.LockEpoch, s.MinorityTimeline)
}

// beginMinorityTimeline notes that node makes the timeline tl for a minority, on top of parent.
// Call it before setMinority.
func (s *savedState) beginMinorityTimeline(node string, parent, tl wal.Timeline) {
	first := cmp.Or(s.FirstTerm, s.termID())
	s.MinorityTimeline = tl
	if hasFollowed := !s.wasMinorityPrimary(node) && !slices.Contains(s.Opened, parent); hasFollowed {
		first = s.termID()
	}
	s.FirstTerm, s.WithholdsFiles = first, true
	if s.LostTerm == first { // it was not rewound, so the next heal may keep those rows after all
		s.LostTerm = ""
	}
}

// wasMinorityPrimary reports whether node was the primary of the minority whose WAL this is.
func (s savedState) wasMinorityPrimary(node string) bool {
	return s.Minority != nil && s.Minority.Active == node
}

// undecidedMinority returns the minority that node serves or has served, until the cluster has
// decided which database it keeps. Otherwise it returns nil.
func (s savedState) undecidedMinority(node string) *cluster.Partition {
	if !s.wasMinorityPrimary(node) || s.MinorityLost {
		return nil
	}
	return s.Minority
}

// maxTimelines bounds Origins and Opened. In sync_mode async no origin is ever dropped.
const maxTimelines = 16

// originsAgainst returns the origins to compare with those of an active node. A dropped one counts
// again if that node's WAL comes from an earlier promotion, and lacks this one. The earlier one was
// aborted then, and only a change to sync_mode async lets such a node win.
func (s savedState) originsAgainst(active cluster.Leader) cluster.Origins {
	if !active.Origins.Skips(s.DroppedOrigin) {
		return s.Origins
	}
	return append(cluster.Origins{s.DroppedOrigin}, s.Origins...)
}

// nodeState is the saved state, and what belongs to it only in memory.
type nodeState struct {
	savedState
	Since     time.Time   // when the node entered State
	Reason    string      // why it did
	Promotion cluster.Tri // the result of the promotion in this State; unknown while it runs

	TimedOutIn cluster.Epoch // of the last promotion that made no progress
	YieldedIn  cluster.Epoch // of the last promotion that has ended for the winner of a claim
}

// servesMinority reports whether the node is open to the clients of a minority partition.
func (s nodeState) servesMinority() bool {
	return s.State == cluster.ActiveMinority && s.Promotion == cluster.Yes
}

// stateStore keeps the node's state, in memory and in the state file.
type stateStore struct {
	file string
	log  *slog.Logger

	// changing is held while the saved state or PostgreSQL's upstream changes. So a node cannot
	// connect to an active node while it promises to ignore that one.
	changing sync.Locker

	mu    sync.Mutex
	state nodeState
	dirty bool // the last write has failed
}

func openStateStore(file string, log *slog.Logger) (*stateStore, error) {
	saved, err := statefile.Read[savedState](file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		saved = savedState{State: cluster.Joining}
	case err != nil:
		return nil, fmt.Errorf("%w; remove the file only if this node may be cloned again", err)
	case saved.State == "maintenance": // its name in earlier versions
		saved.State = cluster.Paused
	}
	state := nodeState{savedState: saved, Since: time.Now()}
	return &stateStore{file: file, log: log, changing: make(latch, 1), state: state}, nil
}

func (s *stateStore) get() nodeState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state
}

// set changes the state in memory only. To change a saved field, hold changing.
func (s *stateStore) set(change func(*nodeState)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.state)
}

// save writes the state file, and logs a failure. The state then stays in memory, and the next
// save writes it. The caller holds changing.
func (s *stateStore) save() error {
	err := statefile.Keep(s.file, s.get().savedState)
	s.mu.Lock()
	s.dirty = err != nil
	s.mu.Unlock()
	if err != nil {
		s.log.Error("cannot write the state file", "error", err)
	}
	return err
}

// saveIfDirty repeats a failed save. The caller holds changing.
func (s *stateStore) saveIfDirty() error {
	s.mu.Lock()
	dirty := s.dirty
	s.mu.Unlock()
	if !dirty {
		return nil
	}
	return s.save()
}

// update changes the state and saves it. The caller holds changing.
func (s *stateStore) update(change func(*nodeState)) error {
	s.set(change)
	return s.save()
}

// exclusively calls do while it holds changing.
func (s *stateStore) exclusively(do func() error) error {
	s.changing.Lock()
	defer s.changing.Unlock()
	return do()
}

// promise records that this node receives no WAL of an earlier epoch, and returns the epoch that is
// promised now. The caller holds changing.
func (s *stateStore) promise(epoch cluster.Epoch, leaderIndex uint64) (cluster.Epoch, error) {
	before := s.get()
	promised, index := max(before.Promise, epoch), max(before.PromiseIndex, leaderIndex)
	s.set(func(n *nodeState) { n.Promise, n.PromiseIndex = promised, index })
	save := s.save
	if promised == before.Promise && index == before.PromiseIndex {
		save = s.saveIfDirty
	}
	if err := save(); err != nil {
		return 0, fmt.Errorf("save the promise for epoch %d: %w", epoch, err)
	}
	return promised, nil
}

// applyView brings the state in line with what Consul says. The caller holds changing.
func (s *stateStore) applyView(v cluster.View) {
	now, active := s.get(), v.Leader
	// An election fails once the leader key has changed. Its promise is then void, and would only
	// keep this node from following the active node.
	if active.Held && active.Epoch == v.Elected.Epoch && now.Promise > active.Epoch && v.LeaderIndex > now.PromiseIndex {
		s.log.Info("promise is void: its election cannot succeed", "promised", now.Promise, "epoch", active.Epoch)
		_ = s.update(func(n *nodeState) { n.Promise = active.Epoch })
	}
	// A pause must hold while Consul is unreachable, and after a restart.
	if paused := v.Paused(); v.Info != nil && paused != now.Paused {
		_ = s.update(func(n *nodeState) { n.Paused = paused })
		s.log.Info("pause", "paused", paused)
	}
	if len(now.Origins) > 0 && now.Origins.Last().Epoch == active.Epoch && active.Ready && v.SyncMode() != cluster.Async {
		_ = s.dropOrigins(active) // a failure costs a clone at worst
	}
}

// recordOrigins saves promotions before their first WAL is written or received. The list must
// include those that this node's WAL contains already. The caller holds changing.
func (s *stateStore) recordOrigins(o cluster.Origins) error {
	return s.update(func(n *nodeState) {
		n.Origins = slices.Clone(o[max(0, len(o)-maxTimelines):])
		if o.Skips(n.DroppedOrigin) { // this node has followed it, but got none of its WAL
			n.DroppedOrigin = cluster.Origin{}
		}
	})
}

// dropOrigins drops all origins for an active node that has opened. It fails only if some remain,
// so a standby that cannot save its state still follows. The caller holds changing.
func (s *stateStore) dropOrigins(active cluster.Leader) error {
	now, last := s.get(), active.Origins.Last()
	if len(now.Origins) == 0 && now.DroppedOrigin == last {
		return nil
	}
	err := s.update(func(n *nodeState) { n.Origins, n.DroppedOrigin = nil, last })
	if len(now.Origins) == 0 {
		return nil
	}
	return err
}

// recordOpened saves that clients are about to write on a timeline. The caller holds changing.
func (s *stateStore) recordOpened(tl wal.Timeline) error {
	return s.update(func(n *nodeState) {
		earlier := without(n.Opened, tl)
		n.Opened = append(earlier[max(0, len(earlier)-maxTimelines+1):], tl)
	})
}

// setMinority saves whose WAL this node takes: a minority's, or with nil the cluster's. The caller
// holds changing.
func (s *stateStore) setMinority(m *cluster.Partition) error {
	same := s.get().Minority == m
	s.set(func(n *nodeState) { n.Minority, n.MinorityLost = m, false })
	if same {
		return nil
	}
	return s.save()
}

// forgetMinorities saves that this node opens as the active node. The caller holds changing.
func (s *stateStore) forgetMinorities() error {
	if now := s.get(); now.Minority == nil && now.FirstTerm == "" {
		return nil
	}
	return s.update(func(n *nodeState) { n.Minority, n.MinorityLost, n.FirstTerm = nil, false, "" })
}

// recordServedEvery is how often a minority's primary saves that it still serves.
const recordServedEvery = election.MaxMissed / 6

// recordServed saves from time to time that this node serves its minority. It uses the wall clock,
// which also advances while the host is suspended. The caller holds changing.
func (s *stateStore) recordServed(now time.Time) {
	state := s.get()
	if !state.servesMinority() || state.Minority == nil || now.Sub(state.Minority.ServedAt).Abs() < recordServedEvery {
		return
	}
	served := election.Served(*state.Minority, now.UTC())
	_ = s.update(func(n *nodeState) { n.Minority = &served }) // logged there
}

// copyServed saves on a standby when the primary that it follows has served their minority. The
// standby needs that if it takes over. The caller holds changing.
func (s *stateStore) copyServed(primary *cluster.Partition) error {
	own := s.get().Minority
	if own == nil || primary == nil || own.Active != primary.Active || own.Fork != primary.Fork || own.ServedAt.Equal(primary.ServedAt) {
		return nil
	}
	return s.update(func(n *nodeState) { n.Minority = primary })
}

// latch is a lock that may be held while PostgreSQL answers. It is a channel of capacity 1, because
// testing/synctest lets time pass while a goroutine waits for a channel, but not for a sync.Mutex.
type latch chan struct{}

// Lock waits until the latch is free and takes it.
func (l latch) Lock() { l <- struct{}{} }

// Unlock frees the latch.
func (l latch) Unlock() { <-l }

// ReadTerm reads from a state file when the application may have written files on its node. If the
// file cannot be read, the node counts as serving, so that no upload is reverted.
func ReadTerm(stateFile, node string) cluster.Term {
	s, err := statefile.Read[savedState](stateFile)
	if err != nil {
		missing := errors.Is(err, fs.ErrNotExist)
		return cluster.Term{Serving: !missing, Missing: missing}
	}
	term := cluster.Term{Promoting: s.State == cluster.Promoting, Minority: s.State == cluster.ActiveMinority, Epoch: s.LockEpoch}
	if s.Minority != nil {
		term.Epoch = max(term.Epoch, s.Minority.Epoch)
	}
	term.Undecided = s.undecidedMinority(node) != nil
	term.Serving = term.Minority || s.State == cluster.Active || s.State == cluster.Paused
	term.ID, term.FirstID, term.Paused = s.termID(), s.FirstTerm, s.Paused
	term.Withheld, term.Lost = s.withheldTerm(node), s.LostTerm
	return term
}

// ReadServedMinority reads from a state file whether node served a minority whose writes the
// cluster has neither kept nor exported, as far as node knows.
func ReadServedMinority(stateFile, node string) (bool, error) {
	s, err := statefile.Read[savedState](stateFile)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return s.wasMinorityPrimary(node), err
}

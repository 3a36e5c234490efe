package filesync

import (
	"cmp"
	"crypto/rand"
	"errors"
	"io/fs"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/statefile"
)

// servingUntilFirstTerm makes the first node of a cluster count as serving until it has a term. Its
// files are the application's. Without a version, a failover would revert them. A node that was
// reverted to a snapshot may have no term, although another node has replaced it.
func servingUntilFirstTerm(read func() cluster.Term, isReplaced func() bool) func() cluster.Term {
	var hadTerm atomic.Bool // a state file that is removed later must not make a standby serve
	return func() cluster.Term {
		isFirst, term := !hadTerm.Load() && !isReplaced(), read()
		if term.ID != "" {
			hadTerm.Store(true)
		} else if isFirst {
			term.Serving = true
		}
		return term
	}
}

// rememberingLastTerm returns the last term while its record is missing, as after rm -r of the
// state directory. An active node still serves then, and must not revert the application's writes.
// handler-runner may be unable to record the end of that term, so a later epoch ends it too.
func rememberingLastTerm(read func() cluster.Term, knowsEpochAfter func(cluster.Epoch) bool) func() cluster.Term {
	var mu sync.Mutex // held during the read, so that last never goes back
	var last cluster.Term
	return func() cluster.Term {
		mu.Lock()
		defer mu.Unlock()
		term := read()
		if term.Missing && last.ID != "" {
			if term = last; knowsEpochAfter(last.Epoch) {
				term = cluster.Term{ID: last.ID, FirstID: last.FirstID, Epoch: last.Epoch}
			}
		}
		if term.ID != "" {
			last = term
		}
		return term
	}
}

// servingUntilReplaced ends a term that handler-runner has not ended, as when it is stopped. The
// node's changes would otherwise replace the successor's files until handler-runner is back. A
// minority serves beside the active node. Only Consul counts here: after a restore of Consul, a
// peer may still know an epoch that is later than the active node's.
func servingUntilReplaced(read func() cluster.Term, isReplacedAfter func(cluster.Epoch) bool) func() cluster.Term {
	return func() cluster.Term {
		term := read()
		if term.Serving && !term.Minority && term.ID != "" && isReplacedAfter(term.Epoch) {
			term.Serving = false
		}
		return term
	}
}

// hasSuccessor reports whether another manager knows a later epoch than this node's term and view.
// A node that was frozen can hear that, and get its successor's files, before it hears from Consul.
// This must not end the term; see servingUntilReplaced.
func (e *Engine) hasSuccessor(term cluster.Term) bool {
	role := e.role.get()
	if term.ID != "" && role.epoch > term.Epoch && role.active != e.opts.Name {
		return true // the view has arrived since the caller read the term
	}
	for _, p := range e.network.all() {
		if !p.runner && p.latest.Load().recentEpoch() > max(term.Epoch, role.epoch) {
			return true
		}
	}
	return false
}

// phaseOfWrites is the phase of the term, but counts the writes of a replaced node as late.
func (s *session) phaseOfWrites(term cluster.Term) termPhase {
	phase := s.terms.phase(term)
	if phase == termServing && s.engine.hasSuccessor(term) {
		return termEnding
	}
	return phase
}

// firstTermID is the value of Entry.AfterTerm in a term. A minority shares it with the term before,
// if its database has followed no node since. It then knows nothing of the files that have arrived.
func firstTermID(term cluster.Term) string { return cmp.Or(term.FirstID, term.ID) }

// terms knows whether the application may have written to a folder on this node. That is so from
// the moment the node becomes active until its last files of that term are in the index, however
// many crashes lie between. It is safe for concurrent use.
type terms struct {
	dir  stateDir
	file string

	mu    sync.Mutex
	state termsState
	// deadline ends the time for late writes of the term Seen, also if it cannot close. It is zero
	// during the first scan, and while the node serves or Consul names it as the active node.
	deadline time.Time
}

type termsState struct {
	Seen   string `json:"seen"`   // the latest term in which the folder was watched
	Closed string `json:"closed"` // the latest term whose files are all in the index
	Marker uint64 `json:"marker"` // the inode of the marker in the folder that was watched
	Born   int64  `json:"born"`   // when that marker was created, in Unix nanoseconds; zero: unknown
	Since  int64  `json:"since"`  // when that watch began, in Unix nanoseconds

	// Boot is the ID of the boot in which that watch began. Older versions store none.
	Boot string `json:"boot,omitempty"`
	// Back says that the folder is a former disk, whose first scan is not complete yet.
	Back bool `json:"back,omitempty"`
	// Faulted says that the folder's disk has failed or was missing since the last first scan.
	Faulted bool `json:"faulted,omitempty"`
	// Parent is the ID of a folder that has synced this one as a part of itself since that watch.
	Parent string `json:"parent,omitempty"`
}

// hasMarker reports whether a marker is the one that was watched, and not a copy of it.
func (s termsState) hasMarker(m markerFile) bool {
	return m.inode == s.Marker && (m.born == s.Born || m.born == 0 || s.Born == 0)
}

func (s *termsState) setMarker(m markerFile) { s.Marker, s.Born = m.inode, m.born }

// boot describes the current boot of this machine.
type boot struct {
	id   string // empty if it cannot be stored
	time time.Time
}

// currentBoot reads the ID of the boot. The first call after a boot creates it.
func currentBoot(o Options) boot {
	id, err := statefile.Read[string](o.BootFile)
	if err != nil {
		id = rand.Text()
		if err := statefile.Write(o.BootFile, id); err != nil {
			o.Logger.Warn("cannot store an ID of this boot; the clock must show the next boot", "error", err)
			id = "" // or the next restart would count as a boot
		}
	}
	return boot{id: id, time: o.Booted}
}

// isFromBefore reports whether the folder was last watched before a boot. The clock is the last
// resort, because it may be behind after a boot.
func (s termsState) isFromBefore(b boot) bool {
	if s.Boot != "" {
		return s.Boot != b.id
	}
	return s.Since < b.time.UnixNano()
}

// mayHaveCrashed reports whether changes that the index lacks may be the damage of a crash, or of
// fsck. Right after a boot, the term may still say that the node serves.
func (s termsState) mayHaveCrashed(term cluster.Term, b boot) bool {
	return !term.Serving || s.Faulted || s.isFromBefore(b)
}

// termBefore returns the last term that was seen, unless the folder was watched since the boot.
func (s termsState) termBefore(b boot) string {
	if s.isFromBefore(b) {
		return s.Seen
	}
	return ""
}

// openTerms reads the state of a folder. A folder that is new on this node gets its marker.
func openTerms(f *folder) (*terms, error) {
	dir := f.engine.stateDir
	file := dir.termsFile(f.ID)
	state, err := statefile.Read[termsState](file)
	switch {
	case err == nil && state.Parent != "":
		if state, err = f.startAfterParent(state); err != nil {
			return nil, err
		}
	case !errors.Is(err, fs.ErrNotExist):
		return &terms{dir: dir, file: file, state: state}, err
	default:
		// A marker that has been in use stays: it shows that the state was lost.
		if found, _ := f.readMarker(); found.Number == 0 {
			if err := f.createMarker(0); err != nil {
				return nil, err
			}
		}
	}
	state.setMarker(f.markerFile())
	return &terms{dir: dir, file: file, state: state}, dir.write(statefile.Keep, file, state)
}

func (t *terms) get() termsState {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state
}

func (t *terms) set(state termsState) error {
	if state == t.get() {
		return nil
	}
	if err := t.dir.write(statefile.Keep, t.file, state); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.state = state
	return nil
}

func (t *terms) noteFault() error {
	state := t.get()
	state.Faulted = true
	return t.set(state)
}

func (t *terms) phase(term cluster.Term) termPhase {
	switch {
	case term.Minority:
		return termMinority
	case term.Serving:
		return termServing
	case term.ID != t.get().Closed:
		return termEnding
	}
	return termClosed
}

func (t *terms) setDeadline(deadline time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.deadline = deadline
}

// isOverdue reports whether a change of that time came too late to replace a file. A ctime
// follows a step of the clock, so the deadline must also have passed on the monotonic clock.
func (t *terms) isOverdue(changed time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return !t.deadline.IsZero() && changed.After(t.deadline) && time.Now().After(t.deadline)
}

// isEndedByBoot reports whether a term is from before the boot, and file-sync has not seen it
// continue, as it can in a paused cluster. Serving does not show that: after a power cut, it stays
// true until handler-runner has started.
func (s *session) isEndedByBoot(term cluster.Term) bool {
	return term.ID != "" && term.ID == s.termBeforeBoot && !s.wasActive.Load()
}

// mayHaveSuccessor reports whether a term is probably over, whatever the state file says. A unit
// may write right after a boot. And handler-runner may be stopped, so that a closed term seems to
// serve from a restart of file-sync until Consul answers.
func (s *session) mayHaveSuccessor(term cluster.Term) bool {
	wasClosed := term.ID != "" && term.ID == s.terms.get().Closed && !s.wasActive.Load()
	return !term.Minority && (wasClosed || s.isEndedByBoot(term) && !term.Paused)
}

// closeTermAfterBoot closes a term from before the boot as soon as another node is active. No
// upload survives a boot. But the node may have served since without file-sync seeing that, so
// scanChanges first indexes the changes so far.
func (s *session) closeTermAfterBoot(scanChanges func() error) error {
	term, active := s.engine.recordedTerm(), s.applyRole()
	replaced := active != "" && active != s.engine.opts.Name
	if term.Serving || !replaced || !s.isEndedByBoot(term) {
		return nil
	}
	state := s.terms.get()
	if state.Closed == term.ID {
		return nil
	}
	if err := scanChanges(); err != nil {
		return err
	}
	state.Closed = term.ID
	return s.terms.set(state)
}

// followTerms closes this node's term when another node has been active for LateWrites. Without
// Consul, the heartbeats of the other managers show that. A node that hears neither keeps its term,
// because it may still be the last active node. Only its deadline passes.
func (s *session) followTerms() error {
	opts, lastActive := s.engine.opts, time.Now()
	deadline := lastActive // a restart grants no new time
	for pause := time.Duration(0); wait.Sleep(s.ctx, pause) == nil; pause = time.Second {
		if err := s.closeTermAfterBoot(func() error { return s.flush(s.ctx) }); err != nil {
			return err
		}
		if err := s.disownLostOverwrites(); err != nil {
			return err
		}
		term, active, state := opts.Term(), s.applyRole(), s.terms.get()
		if role := s.engine.role.get(); term.Serving || role.current && role.active == opts.Name {
			deadline = time.Time{}
		} else if deadline.IsZero() || term.ID != state.Seen {
			deadline = time.Now().Add(opts.LateWrites)
		}
		s.terms.setDeadline(deadline)
		replaced := active != "" && active != opts.Name || s.engine.network.knowsEpochAfter(term.Epoch)
		if term.Serving || term.ID != state.Seen || !replaced {
			lastActive = time.Now()
		} else if term.ID != state.Closed && time.Since(lastActive) > opts.LateWrites {
			_, err := s.rescan()
			if err = errors.Join(err, s.flush(s.ctx)); err != nil {
				return err
			}
			state.Closed = term.ID
		}
		state.Seen = term.ID
		if err := s.terms.set(state); err != nil {
			return err
		}
	}
	// The next first scan must not take a promotion of the last second for one that nobody watched.
	state := s.terms.get()
	state.Seen = opts.Term().ID
	return cmp.Or(s.terms.set(state), s.ctx.Err())
}

package handlerrunner

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

var (
	simFirst   = flag.Uint64("sim.first", 1, "first seed of the simulator")
	simSeeds   = flag.Uint64("sim.seeds", 20, "how many seeds to run, for 3, 5 and 2 nodes unless sim.nodes is given")
	simStep    = flag.Uint64("sim.step", 1, "from one seed to the next: several processes share the work")
	simNodes   = flag.Int("sim.nodes", 0, "how many nodes; 0: 3, 5, 2, and 2 with a witness")
	simWitness = flag.Bool("sim.witness", false, "add a witness to sim.nodes")
	simHistory = flag.Bool("sim.history", false, "print the history of every seed")
)

const (
	// healsWithin bounds the time from the last fault until all nodes stream from one active node that
	// accepts writes. A claim whose answer was lost is repeated after claimTimeout, and a standby that
	// lacks WAL waits 30 s before it is cloned.
	healsWithin = claimTimeout + 90*time.Second
	maxHistory  = 4000 // lines
	// maxSkew is the offset between well synchronized clocks. It is well below election.ClockSkew.
	maxSkew = 4 * time.Second
)

// simulation is a world that a seed drives: real handlers, with a network, disks and a Consul that
// fail at random.
type simulation struct {
	*world
	seed      uint64
	nodes     int // managers
	witnesses []string
	names     []string // of the hosts, sorted
	dice      *dice    // of the pump
	procs     map[string]*proc
	running   sync.WaitGroup // everything that must end before the bubble can

	cuts           map[link]int // how many faults cut a link
	loss           float64
	frozenHandlers map[string]chan struct{} // handlers that are frozen while their host runs
	slow           map[string]bool          // disks
	lags           map[string]bool          // standbys that stream, but have much to receive first
	refused        map[string]bool          // hosts whose state cannot be written
	noVerdict      map[string]bool          // hosts whose watcher has no verdict
	raft           raft
	watches        map[string]*watch
	ends           map[int]func()
	nth            int // ends are numbered in order
	timedFaults    []timedFault
	faultsOver     bool
	droppedAt      time.Time // when a fault last ended the leader's session
	snapshots      map[string]hostSnapshot

	mustKeep      []commit                 // acknowledged, and to be kept
	acks          int                      // including those of sync_mode async
	epochs        map[string]cluster.Epoch // for which each host took the lock last
	acking        cluster.Epoch            // the latest in which somebody acknowledged
	lastElection  electionResult           // the latest
	ready         cluster.Leader
	promises      map[string]promiseRecord
	unfencedSince map[string]time.Time // since when a host has been open without a lease

	risky       []commit           // acknowledged at risk, or discarded by a heal; must be kept or exported
	wrote       map[int]written    // who wrote a commit, and when
	served      map[int]string     // records with which a minority began, and who served it
	exportedAll map[int]bool       // commits
	copies      map[string][][]int // WAL of data directories that a clone set aside
	timelines   map[timelineKey]timelineCreator
	// Since when two hosts have reached each other, have both been open, and have both been active.
	connectedSince, bothOpenSince, bothActiveSince map[pair]time.Time
	paused                                         bool // stays so until the end
	tally                                          tally

	historyMu sync.Mutex
	recording bool
	began     time.Time
	history   []string
	broken    string // the first violated invariant
}

func newSimulation(seed uint64, nodes int, dir string, recording bool) *simulation {
	w := &world{dir: dir, hosts: map[string]*host{}, seen: map[string]bool{}, ackedBy: map[string]time.Time{}, madeAt: map[int]time.Time{}}
	w.reg = newRegistry(w)
	w.ctx, w.cancel = context.WithCancel(context.Background())
	s := &simulation{
		world: w, seed: seed, nodes: nodes, dice: diceOf(seed, "pump", 0), procs: map[string]*proc{},
		cuts: map[link]int{}, frozenHandlers: map[string]chan struct{}{}, slow: map[string]bool{}, lags: map[string]bool{}, refused: map[string]bool{}, noVerdict: map[string]bool{},
		watches: map[string]*watch{}, ends: map[int]func(){}, epochs: map[string]cluster.Epoch{}, promises: map[string]promiseRecord{},
		unfencedSince: map[string]time.Time{}, recording: recording, began: time.Now(),
		wrote: map[int]written{}, served: map[int]string{}, exportedAll: map[int]bool{}, copies: map[string][][]int{},
		timelines: map[timelineKey]timelineCreator{}, connectedSince: map[pair]time.Time{}, bothOpenSince: map[pair]time.Time{}, bothActiveSince: map[pair]time.Time{}, tally: tally{},
	}
	w.sim = s
	return s
}

// record adds a line to the history.
func (s *simulation) record(node, format string, args ...any) {
	if !s.recording {
		return
	}
	s.historyMu.Lock()
	defer s.historyMu.Unlock()
	if len(s.history) < maxHistory {
		s.history = append(s.history, fmt.Sprintf("%9.4f %-2s %s", time.Since(s.began).Seconds(), node, fmt.Sprintf(format, args...)))
	}
}

// violate fails the seed, because an invariant does not hold.
func (s *simulation) violate(format string, args ...any) {
	if s.failed() == "" {
		s.record("", "VIOLATION: "+format, args...)
		s.historyMu.Lock()
		defer s.historyMu.Unlock()
		s.broken = fmt.Sprintf(format, args...)
	}
}

func (s *simulation) failed() string {
	s.historyMu.Lock()
	defer s.historyMu.Unlock()
	return s.broken
}

// newHost adds a machine with the data directory that every cluster begins with.
func (s *simulation) newHost(name string, kind cluster.Kind) *host {
	h := &host{w: s.world, name: name, kind: kind, verdict: cluster.Majority, dead: true}
	h.pg = newPG(h)
	h.pg.complete = kind.HasDatabase()
	h.units = newUnits(h)
	s.hosts[name] = h
	s.names = s.sorted()
	s.reg.view.Nodes[name] = cluster.Node{Name: name, Kind: kind, Address: name}
	if err := os.MkdirAll(filepath.Join(s.dir, name), 0o755); err != nil {
		s.violate("%v", err)
	}
	return h
}

// play runs the seed: a cluster starts, suffers faults, and must recover.
func (s *simulation) play() {
	d := diceOf(s.seed, "begin", 0)
	s.chooseConfig(d)
	s.reg.view.Elected, s.reg.view.ElectedIndex = cluster.Assignment{
		Node: "a", Epoch: 1, Reason: "the cluster is started on it", Past: wal.History{{Timeline: 1, LSN: s.hosts["a"].pg.lsn()}},
	}, 1
	s.lastElection.Assignment = s.reg.view.Elected
	s.reg.touch()
	for _, name := range s.names {
		s.boot(s.hosts[name])
		time.Sleep(d.upTo(50 * time.Millisecond))
	}
	s.running.Go(s.pump)
	if s.reg.view.Info.Options["preferred_primary"] != "" && d.chance(0.1) {
		s.wait(failbackAfter - d.upTo(3*time.Second)) // so that it comes back when the faults begin
	}
	s.mu.Lock()
	s.after(diceOf(s.seed, "snapshot", 0).upTo(15*time.Second), s.snapshotHosts)
	s.mu.Unlock()
	s.nemesis()
	s.wait(d.upTo(2 * time.Second))
	s.endFaults()
	s.mu.Lock()
	if s.ready.Epoch == 0 { // the cluster never started
		s.paused = false
		s.setPause(nil)
	}
	paused := s.reg.view.Info.Paused != nil
	s.mu.Unlock()
	if !paused {
		s.checkRecovers()
		s.longFault(d)
	} else {
		s.wait(10 * time.Second) // only check that nothing is lost
	}
	s.finish()
}

// chooseConfig chooses the cluster's configuration.
func (s *simulation) chooseConfig(d *dice) {
	s.reg.view.Info.Options = cluster.Options{
		"sync_mode":      []string{"available", "available", "strict", "async"}[d.below(8)/2],
		"minority_mode":  []string{"active", "active", "active", "active", "active", "active", "read-only", "off"}[d.below(8)],
		"heal":           []string{"most-recent", "most-recent", "most-recent", "majority"}[d.below(4)],
		"minority_after": []string{"1s", "2s", "4s"}[d.below(3)],
	}
	s.raft.hosted = s.nodes == 2 || d.chance(0.6)
	s.paused = d.chance(0.05)
	for i := range s.nodes {
		h := s.newHost(string(rune('a'+i)), cluster.Manager)
		h.clockOffset = d.upTo(maxSkew) - maxSkew/2
	}
	for _, name := range s.witnesses {
		s.newHost(name, cluster.Witness)
	}
	if d.chance(0.2) {
		s.hosts[s.names[d.below(s.nodes)]].clockOffset += d.upTo(time.Minute) - 30*time.Second
	}
	if d.chance(0.3) {
		s.reg.view.Info.Options["preferred_primary"] = s.names[d.below(s.nodes)]
	}
	s.record("", "seed %d, %d nodes, %v", s.seed, s.nodes, s.reg.view.Info.Options)
	for _, name := range s.names {
		s.record(name, "its clock is fast by %s", s.hosts[name].clockOffset)
	}
}

// wait lets time pass unless something is broken already.
func (s *simulation) wait(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end) && s.failed() == ""; {
		time.Sleep(min(100*time.Millisecond, time.Until(end)))
	}
}

// checkRecovers asserts that the cluster recovers and stays healthy.
func (s *simulation) checkRecovers() {
	end := time.Now().Add(healsWithin)
	for good := 0; good < 5 && s.failed() == ""; {
		s.wait(201 * time.Millisecond)
		s.mu.Lock()
		missing := s.notConverged()
		if good++; missing != "" {
			good = 0
		}
		if good == 0 && time.Now().After(end) {
			s.violate("no recovery within %s: %s", healsWithin, missing)
		}
		if good == 5 {
			s.checkAfterRecovery(s.hosts[s.reg.view.Leader.Node].pg)
		}
		s.mu.Unlock()
	}
}

// finish stops everything.
func (s *simulation) finish() {
	s.cancel()
	s.mu.Lock()
	if s.ready.Epoch == 0 {
		s.violate("the seed tests nothing: no node was ever active")
	}
	for _, name := range s.names {
		if h := s.hosts[name]; h.thaw != nil {
			close(h.thaw)
			h.thaw = nil
		}
		if nap := s.frozenHandlers[name]; nap != nil {
			close(nap)
			delete(s.frozenHandlers, name)
		}
		s.kill(s.hosts[name])
	}
	for id := range s.reg.sessions {
		s.reg.drop(id)
	}
	s.mu.Unlock()
	s.running.Wait()
}

// simulate runs one seed. It returns the violated invariant, and the history if it was recorded.
func simulate(t *testing.T, dir string, seed uint64, nodes int, recording bool, witnesses ...string) (broken string, history []string, counts tally) {
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(*testing.T) {
		s := newSimulation(seed, nodes, dir, recording)
		s.witnesses = witnesses
		s.play()
		broken, history, counts = s.failed(), s.history, s.tally
	})
	return broken, history, counts
}

// simDir returns a folder in memory if possible, because state files are synced.
func simDir(t *testing.T) string {
	dir, err := os.MkdirTemp("/dev/shm", "understudy-sim-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return filepath.Join(dir, "state")
}

// oneAtATime makes the order of goroutines that are ready at the same instant
// as predictable as it can be.
func oneAtATime(t *testing.T) {
	was := runtime.GOMAXPROCS(1)
	t.Cleanup(func() { runtime.GOMAXPROCS(was) })
}

// simSize is the members that a seed begins with.
type simSize struct {
	managers  int
	witnesses []string
}

func simSizes() []simSize {
	witness := []string{"w"}
	switch {
	case *simNodes == 0:
		return []simSize{{3, nil}, {5, nil}, {2, nil}, {2, witness}}
	case *simWitness:
		return []simSize{{*simNodes, witness}}
	}
	return []simSize{{*simNodes, nil}}
}

// TestSimulation runs seeds and prints the history of the first one that fails.
func TestSimulation(t *testing.T) {
	oneAtATime(t)
	dir := simDir(t)
	for _, size := range simSizes() {
		nodes, with := size.managers, strings.Repeat(" WITNESS=1", len(size.witnesses))
		began, counts := time.Now(), tally{}
		for i := range *simSeeds {
			seed := *simFirst + i**simStep
			broken, history, drawn := simulate(t, dir, seed, nodes, *simHistory, size.witnesses...)
			counts.add(drawn)
			if *simHistory {
				t.Log(strings.Join(history, "\n"))
			}
			if broken != "" {
				again, history, _ := simulate(t, dir, seed, nodes, true, size.witnesses...)
				t.Fatalf("seed %d, %d nodes, is the %d. of this run: %s\nagain: %s\n%s\nmake sim SEED=%d NODES=%d%s plays it again",
					seed, nodes, i+1, broken, again, strings.Join(history, "\n"), seed, nodes, with)
			}
		}
		t.Logf("%d seeds of %d nodes%s: nothing broken, %.1f ms each", *simSeeds, nodes, with, time.Since(began).Seconds()*1000/float64(*simSeeds))
		if testing.Verbose() {
			fmt.Print(counts)
		}
	}
}

// The same seed gives the same history.
func TestSimulationIsDeterministic(t *testing.T) {
	oneAtATime(t)
	dir := simDir(t)
	for seed := *simFirst; seed < *simFirst+*simSeeds; seed++ {
		_, first, _ := simulate(t, dir, seed, 3, true)
		_, second, _ := simulate(t, dir, seed, 3, true)
		if len(first) < 20 {
			t.Errorf("seed %d: the history has only %d lines, want at least 20", seed, len(first))
		}
		if !slices.Equal(first, second) {
			t.Errorf("seed %d had a different history the second time:\n%s", seed, difference(strings.Join(first, "\n"), strings.Join(second, "\n")))
		}
	}
}

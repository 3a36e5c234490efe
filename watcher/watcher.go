package watcher

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/statefile"
)

// Prober probes another voter directly, without Consul.
type Prober interface {
	// Probe succeeds if the node answers as a member of this cluster. It returns the voters that the
	// node reaches, or nil if it does not know, and Consul's leader if the node cannot use it. An
	// error wraps the network error, such as syscall.ECONNREFUSED.
	Probe(ctx context.Context, node cluster.Node) (reached []string, unusableLeader string, err error)
}

// Raft queries and moves Consul's leader, and removes servers.
type Raft interface {
	// LeaderHeard returns when the leader last contacted the local server. known is false if the agent
	// knows no leader; the agent keeps reporting one for a while after losing it. An error means that
	// the agent gave no usable answer.
	LeaderHeard(ctx context.Context) (at time.Time, known bool, err error)
	// Leader returns the node that runs Consul's leader. ok is false if there is none.
	Leader(ctx context.Context) (node string, ok bool, err error)
	// SilentLeader returns the leader's IP address if the local server follows that leader, but a read
	// through it gets no answer within limit, or it is cut off from gossip. Otherwise it returns "".
	SilentLeader(ctx context.Context, limit time.Duration) (address string)
	// Transfer moves the leadership to the server on toNode.
	Transfer(ctx context.Context, toNode string) error
	// Campaign makes the local server start an election, without the leader's help.
	Campaign(ctx context.Context) error
	// Addresses returns the IP addresses of the servers, as far as the local one knows them.
	Addresses(ctx context.Context) ([]string, error)
	// RemoveDeadServers removes the servers of these removed nodes, unless their agents still run.
	RemoveDeadServers(ctx context.Context, nodes []string) (removed []string, err error)
}

// Gossip is the local Consul agent's member list.
type Gossip interface {
	// Running returns the members that the agent considers alive or leaving.
	Running(ctx context.Context) ([]string, error)
	// Join connects the agent to the one at an IP address, so that each sees the other as alive.
	Join(ctx context.Context, address string) error
}

// Views provides the cluster's state.
type Views interface {
	// Watch calls changed with the current view and after every change, until ctx ends. It returns an
	// error if Consul cannot be read, and the caller then retries.
	Watch(ctx context.Context, changed func(cluster.View)) error
}

// Pinger finds out whether a host outside the cluster is reachable. The answer may be Unknown.
type Pinger interface {
	Reach(ctx context.Context, host netip.Addr) cluster.Tri
}

// Options configures Run. All fields are required unless noted otherwise.
type Options struct {
	Node    string
	Verdict string // file that the verdict is written to
	Members string // file that caches the members, for a restart without Consul
	// BootWaitOver is a file that ends the wait after a boot. handler-runner creates it once the node
	// has caught up, and so may an operator.
	BootWaitOver string

	Views   Views
	Prober  Prober
	Raft    Raft
	Gossip  Gossip
	Pinger  Pinger                    // nil: ICMP echo
	Gateway func() (netip.Addr, bool) // the default gateway; nil: the kernel's routing table

	Logger *slog.Logger
}

// Times before check_ttl_multiplier.
const (
	probeEvery   = 500 * time.Millisecond
	probeTimeout = time.Second
	// freshFor is how long a result stays valid: three rounds and one timeout.
	freshFor = 3*probeEvery + probeTimeout
	// calmFor is how long the cluster must be stable before the Raft leader is moved.
	calmFor = 1500 * time.Millisecond
	// linkBrokenFor is how long the Raft leader must miss a voter that answers this node. If that
	// voter has died, this node notices it sooner.
	linkBrokenFor = 2 * freshFor
)

const (
	writeEvery = time.Second // the longest time between two writes of the verdict
	retryEvery = time.Second // after Consul could not be read
	lostAfter  = 3           // missed pings until a host is unreachable; also how many overlap
)

// membership is what a node needs to know about the cluster to judge without Consul.
type membership struct {
	Voters  []cluster.Node  `json:"managers"` // and witnesses
	Options cluster.Options `json:"options"`  // this node's effective options

	HasAllCommits bool `json:"has_all_commits"` // by the sync set
}

type watcher struct {
	Options
	wake chan struct{}
	busy sync.WaitGroup // probes under way

	rounds int // of probes

	mu       sync.Mutex // guards the fields below; never held during a network call
	members  membership
	view     cluster.View // the last one since the start
	inFlight map[string]bool
	contacts map[string]connectivity.Contact
	reaches  map[string][]string // the voters that each peer says it reaches
	lapses   map[string]lapses
	raft     raftSeen
	outside  map[netip.Addr]outsideSeen
	gateway  netip.Addr // the last one that was known
	active   activeSeen
	verdict  connectivity.Judgement
	bootedAt time.Time // see connectivity.Observation
	moves    moves

	// fewerSince has the peers that reach fewer voters than this manager. It has this manager if it
	// reaches fewer than a witness.
	fewerSince map[string]time.Time

	failing   failing
	cannotUse map[string]string    // the leader that each peer says it cannot use
	unusable  map[string]time.Time // when each voter was last an unusable leader for this node
	campaigns moves
}

// raftSeen is the latest answer about Consul's leader.
type raftSeen struct {
	has  cluster.Tri
	node string // the leader's node; queried only if this node may move it
	at   time.Time
	from time.Time // when has or node last changed

	heard time.Time // when the leader last contacted the local server
}

// activeSeen records whether this node is active and open to clients.
type activeSeen struct {
	self bool
	peer bool      // another node is, and this one is a manager of a cluster with a witness
	from time.Time // when the elected node or the leader key last changed

	elected cluster.Assignment
	leader  cluster.Leader
}

// Run probes, judges and writes the verdict until ctx ends, and then returns nil. The last verdict
// stays in its file and becomes stale. Run returns an error only for incomplete options.
func Run(ctx context.Context, o Options) error {
	if o.Node == "" || o.Verdict == "" || o.Members == "" || o.BootWaitOver == "" ||
		o.Views == nil || o.Prober == nil || o.Raft == nil || o.Gossip == nil || o.Logger == nil {
		return errors.New("consul-watcher: options are not complete")
	}
	w := newWatcher(o)
	w.restore()
	var all sync.WaitGroup
	all.Go(func() { w.watch(ctx) })
	all.Go(func() { w.probe(ctx) })
	all.Go(func() { w.gossip(ctx) })
	all.Go(func() { w.tryLeader(ctx) })
	all.Go(func() { w.finishRemovals(ctx) })
	w.judge(ctx)
	all.Wait()
	w.busy.Wait()
	return nil
}

func newWatcher(o Options) *watcher {
	if o.Pinger == nil {
		o.Pinger = echo{}
	}
	if o.Gateway == nil {
		o.Gateway = defaultGateway
	}
	return &watcher{
		Options:  o,
		wake:     make(chan struct{}, 1),
		inFlight: map[string]bool{},
		contacts: map[string]connectivity.Contact{},
		reaches:  map[string][]string{},
		lapses:   map[string]lapses{},
		outside:  map[netip.Addr]outsideSeen{},

		cannotUse: map[string]string{},
		unusable:  map[string]time.Time{},
	}
}

// restore loads the state from before a restart: the members, the wait after a boot, and the
// verdict unless it is stale.
func (w *watcher) restore() {
	members, err := statefile.Read[membership](w.Members)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		w.Logger.Warn("cannot read the cached members", "error", err)
	}
	w.members = members
	report, err := statefile.Read[cluster.VerdictReport](w.Verdict)
	now := time.Now()
	w.bootedAt = report.BootedAt
	if errors.Is(err, fs.ErrNotExist) || w.bootedAt.After(now) { // a boot empties /run
		w.bootedAt = now
	}
	if age := now.Sub(report.At); err == nil && age >= 0 && age < config.StaleAfter {
		w.verdict = connectivity.Resume(report, now, members.Options.Duration("minority_after"))
	}
}

// watch keeps the members up to date.
func (w *watcher) watch(ctx context.Context) {
	for ctx.Err() == nil {
		if err := w.Views.Watch(ctx, w.onView); err != nil && ctx.Err() == nil {
			w.Logger.Debug("cannot watch the cluster's state", "error", err)
		}
		_ = wait.Sleep(ctx, retryEvery)
	}
}

func (w *watcher) onView(v cluster.View) {
	members := membership{Options: v.Options(w.Node), HasAllCommits: v.Sync.Enough([]string{w.Node})}
	for _, name := range v.Voters() {
		members.Voters = append(members.Voters, v.Nodes[name])
	}
	w.mu.Lock()
	changed := !sameMembers(w.members, members)
	if v.Info != nil {
		w.members, w.view = members, v
	}
	elected, leader, was := v.Elected, v.Leader, w.active
	if was.from.IsZero() || elected.Node != was.elected.Node || elected.Epoch != was.elected.Epoch ||
		leader.Node != was.leader.Node || leader.Held != was.leader.Held || leader.Ready != was.leader.Ready {
		w.active.from = time.Now()
	}
	w.active.elected, w.active.leader = elected, leader
	// Consul refuses writes while its leader moves, which would abort a promotion or a hand-over.
	isOpen := leader.Held && leader.Ready
	w.active.self = isOpen && leader.Node == w.Node
	w.active.peer = isOpen && leader.Node != w.Node && v.Nodes[w.Node].Kind == cluster.Manager && len(v.Witnesses()) > 0
	w.mu.Unlock()

	if changed && v.Info != nil {
		if err := statefile.Write(w.Members, members); err != nil {
			w.Logger.Error("cannot cache the members for a restart", "error", err)
		}
	}
}

func sameMembers(a, b membership) bool {
	sameVoters := slices.EqualFunc(a.Voters, b.Voters, func(x, y cluster.Node) bool {
		return x.Name == y.Name && x.Address == y.Address && x.Ports == y.Ports && x.Key == y.Key
	})
	return sameVoters && a.HasAllCommits == b.HasAllCommits && maps.Equal(a.Options, b.Options)
}

// judge writes the verdict on every change, and often enough to keep it fresh. It waits for the
// first round of probes, so that a restart does not change the verdict.
func (w *watcher) judge(ctx context.Context) {
	w.waitForFirstRound(ctx)
	var written time.Time
	var failing bool
	for ctx.Err() == nil {
		bootedAt := w.updateBootWait()
		now := time.Now()
		before, j := w.decide(now)
		if before.Verdict != j.Verdict {
			w.Logger.Info("verdict changed", "from", before.Verdict, "to", j.Verdict, "reason", j.Reason,
				"reached", j.Reached, "missing", j.Missing)
		}
		if !j.Same(before) || now.Sub(written) >= writeEvery {
			report := j.Report(now)
			report.UnusableLeader = w.unusableLeader()
			report.BootedAt = bootedAt
			err := statefile.WriteMode(w.Verdict, report, 0o644)
			if err == nil {
				written = now
			} else if !failing {
				w.Logger.Error("cannot write the verdict", "error", err)
			}
			failing = err != nil
		}
		next := writeEvery
		if !j.Due.IsZero() {
			next = min(next, time.Until(j.Due))
		}
		_ = wait.SleepOrWake(ctx, next, w.wake)
	}
}

// waitForFirstRound waits until every probe has a result, or for two probe timeouts.
func (w *watcher) waitForFirstRound(ctx context.Context) {
	end := time.Now().Add(w.stretch(2 * probeTimeout))
	for ctx.Err() == nil && time.Now().Before(end) && !w.allProbed() {
		_ = wait.SleepOrWake(ctx, probeEvery, w.wake)
	}
}

func (w *watcher) allProbed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, n := range w.members.Voters {
		if _, ok := w.contacts[n.Name]; !ok && n.Name != w.Node {
			return false
		}
	}
	return len(w.members.Voters) > 0 && !w.raft.at.IsZero()
}

// updateBootWait ends the wait after a boot if it is over, and returns bootedAt. The majority ends
// it only for a node without a database. A manager may still lack commits then.
func (w *watcher) updateBootWait() time.Time {
	_, err := os.Stat(w.BootWaitOver)
	w.mu.Lock()
	defer w.mu.Unlock()
	hasDatabase := slices.ContainsFunc(w.members.Voters, func(n cluster.Node) bool { return n.Name == w.Node && n.Kind.HasDatabase() })
	if err == nil || !hasDatabase && len(w.members.Voters) > 0 && w.verdict.Verdict == cluster.Majority {
		w.bootedAt = time.Time{}
	}
	return w.bootedAt
}

// decide updates the verdict from the latest observations.
func (w *watcher) decide(now time.Time) (before, after connectivity.Judgement) {
	w.mu.Lock()
	defer w.mu.Unlock()
	o := w.members.Options
	fresh := o.Stretch(freshFor)
	c := connectivity.Observation{
		Self:          w.Node,
		LeaderHeard:   w.raft.heard,
		Contacts:      maps.Clone(w.contacts),
		Fresh:         fresh,
		BootedAt:      w.bootedAt,
		HadAllCommits: w.members.HasAllCommits,
	}
	c.Outside, c.Asking = w.outsideStatus(now, fresh)
	for _, n := range w.members.Voters {
		c.Voters = append(c.Voters, n.Name)
	}
	if now.Sub(w.raft.at) <= fresh {
		c.RaftLeader = w.raft.has
	}
	before = w.verdict
	w.verdict = c.Judge(now, o.Duration("minority_after"), before)
	return before, w.verdict
}

func (w *watcher) stretch(d time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.members.Options.Stretch(d)
}

// jitter returns d plus or minus up to a tenth, so that nodes do not probe in step.
func jitter(d time.Duration) time.Duration {
	return d - d/10 + rand.N(d/5+1)
}

package registry_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// long is a TTL that no test outlasts.
const long = 20 * time.Second

// bound lists the checks that these tests bind locks to.
var bound = []cluster.Check{cluster.CheckPort, cluster.CheckAnswer}

// registerChecks registers those checks with a long TTL, and waits until the catalog has them.
func (f *fixture) registerChecks(t *testing.T) {
	t.Helper()
	must(t, f.Checks.Register(t.Context(), f.server.Config.Name, map[cluster.Check]time.Duration{
		cluster.CheckPort: time.Hour, cluster.CheckAnswer: time.Hour,
	}))
	waitFor(t, "the checks are in the catalog", func() bool { return len(f.health(t)) == 3 })
}

func (f *fixture) health(t *testing.T) map[string]registry.CheckState {
	t.Helper()
	health, err := f.Checks.Health(t.Context())
	must(t, err)
	return health[registrytest.NodeName("127.10.1.1")]
}

func (f *fixture) acquire(t *testing.T, ttl time.Duration) *registry.Lease {
	t.Helper()
	lease, err := f.Lock.Acquire(t.Context(), cluster.Leader{Node: "a", Epoch: 1}, ttl, nil)
	must(t, err)
	return lease
}

func (f *fixture) sessions(t *testing.T) []*api.SessionEntry {
	t.Helper()
	all, _, err := f.raw.Session().List(nil)
	must(t, err)
	return all
}

func testLockHeld(t *testing.T, f *fixture) {
	lease := f.acquire(t, long)
	_, err := f.Lock.Acquire(t.Context(), cluster.Leader{Node: "b", Epoch: 1}, long, nil)
	want(t, err, registry.ErrHeld)
	sessions := f.sessions(t)
	if len(sessions) != 1 || sessions[0].ID != lease.ID() {
		t.Fatalf("sessions: %v", sessions)
	}
	s := sessions[0]
	if len(s.NodeChecks) != 0 || len(s.ServiceChecks) != 0 || s.LockDelay > time.Second || s.Behavior != "release" {
		t.Errorf("session: %+v", s)
	}
	if v := f.view(t); !v.Leader.Held || v.Leader.Node != "a" || v.Leader.Session != lease.ID() {
		t.Errorf("unexpected leader key: %+v", v.Leader)
	}
}

func testLockAssigned(t *testing.T, f *fixture) {
	f.registerChecks(t)
	_, err := f.Store.SetElected(t.Context(), cluster.View{}, cluster.Assignment{Node: "b", Epoch: 2})
	must(t, err)
	for _, l := range []cluster.Leader{{Node: "a", Epoch: 1}, {Node: "a", Epoch: 2}, {Node: "b", Epoch: 1}} {
		_, err := f.Lock.Acquire(t.Context(), l, long, nil)
		want(t, err, registry.ErrSuperseded)
	}
	_, err = f.Lock.Acquire(t.Context(), cluster.Leader{Node: "b", Epoch: 2}, long, nil)
	must(t, err)
}

func testLockFailedCheck(t *testing.T, f *fixture) {
	f.registerChecks(t)
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	lease, err := f.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1}, long, bound)
	must(t, err)
	must(t, f.Lock.CheckHealth(ctx, bound))
	freed, held := make(chan time.Time, 1), make(chan bool, 1)
	go f.Store.Watch(ctx, func(v cluster.View) {
		if v.Leader.Held {
			held <- true
		} else {
			freed <- time.Now()
		}
	}, nil)
	<-held
	start := time.Now()
	must(t, f.Checks.Post(ctx, cluster.CheckAnswer, false, "no answer"))
	select {
	case at := <-freed:
		t.Logf("from the failed check to the watch of the free lock: %s", at.Sub(start))
	case <-ctx.Done():
		t.Fatal("the lock was not freed")
	}
	want(t, lease.Renew(ctx), cluster.ErrSessionGone)
	want(t, lease.Update(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true}), cluster.ErrSessionGone)
	if v := f.view(t); v.Leader.Node != "a" || v.Leader.Ready {
		t.Errorf("the leader key must name the former active node as not ready: %+v", v.Leader)
	}
	want(t, f.Lock.CheckHealth(ctx, bound), cluster.ErrCheckFailing)
	_, err = f.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1}, long, bound)
	want(t, err, cluster.ErrCheckFailing)
	must(t, lease.Release(ctx))

	// Another node can take the lock at once, without a lock delay.
	must(t, f.Checks.Post(ctx, cluster.CheckAnswer, true, "answers"))
	waitFor(t, "the check passes again", func() bool { return f.health(t)[string(cluster.CheckAnswer)].OK })
	f.acquire(t, long)
}

// testLockBound checks that the lock is never free during Bind.
func testLockBound(t *testing.T, f *fixture) {
	f.registerChecks(t)
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	lease := f.acquire(t, long)
	value := cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 4}
	must(t, lease.Update(ctx, value))
	seen := make(chan cluster.Leader, 16)
	go f.Store.Watch(ctx, func(v cluster.View) { seen <- v.Leader }, nil)
	first := <-seen
	must(t, lease.Bind(ctx, bound))
	last := <-seen
	if !last.Held || !last.Ready || last.Timeline != 4 || last.Session == first.Session || last.Session != lease.ID() {
		t.Errorf("bound: from %+v to %+v, of the lease %s", first, last, lease.ID())
	}
	for _, s := range f.sessions(t) {
		if wanted := map[bool]int{true: len(bound)}[s.ID == lease.ID()]; len(s.NodeChecks) != 0 || len(s.ServiceChecks) != wanted {
			t.Errorf("session %+v", s)
		}
	}
	must(t, lease.Renew(ctx))
	must(t, lease.Update(ctx, value))

	// Another TTL moves the lock too. It stays bound.
	before := lease.ID()
	must(t, lease.SetTTL(ctx, lease.TTL()))
	if lease.ID() != before {
		t.Error("the same TTL has moved the lock")
	}
	must(t, lease.SetTTL(ctx, 2*long))
	must(t, lease.Renew(ctx)) // reads the TTL from Consul
	if l := f.view(t).Leader; lease.TTL() != 2*long || !l.Held || !l.Ready || l.Session != lease.ID() {
		t.Errorf("the TTL is %s, and the leader key %+v", lease.TTL(), l)
	}

	// A check that fails only on the servers also blocks Bind. The lock is kept.
	must(t, f.Checks.Post(ctx, cluster.CheckAnswer, false, "no answer"))
	waitFor(t, "the lock is free", func() bool { return !f.view(t).Leader.Held })
	free := f.acquire(t, long)
	f.passOnAgentOnly(t, cluster.CheckAnswer)
	must(t, f.Lock.CheckHealth(ctx, bound))
	want(t, free.Bind(ctx, bound), cluster.ErrCheckFailing)
	must(t, free.Renew(ctx))
	if l := f.view(t).Leader; !l.Held || l.Session != free.ID() {
		t.Errorf("unexpected leader key: %+v", l)
	}
}

// passOnAgentOnly makes a check pass on the agent and fail on the servers.
func (f *fixture) passOnAgentOnly(t *testing.T, c cluster.Check) {
	t.Helper()
	must(t, f.Checks.Post(t.Context(), c, true, "answers"))
	waitFor(t, "the check passes", func() bool { return f.health(t)[string(c)].OK })
	f.failOnServers(t, &api.AgentCheck{CheckID: c.ID(), Name: string(c), ServiceID: cluster.ServiceID})
}

// failOnServers makes a check fail on the servers without the agent's knowledge.
func (f *fixture) failOnServers(t *testing.T, c *api.AgentCheck) {
	t.Helper()
	c.Node, c.Status = f.server.Config.Name, api.HealthCritical
	_, err := f.raw.Catalog().Register(&api.CatalogRegistration{Node: c.Node, Address: f.server.Config.Address, SkipNodeUpdate: true, Check: c}, nil)
	must(t, err)
}

// testLockBoundLostAnswer updates and binds a lock while requests or responses get lost.
func testLockBoundLostAnswer(t *testing.T, f *fixture) {
	f.registerChecks(t)
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	for _, done := range []bool{false, true} {
		proxy := newLossyProxy(t, f.server, done)
		through, err := registry.Open(registry.Config{Address: proxy.address, Token: f.server.Token})
		must(t, err)
		lease, err := through.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1}, long, nil)
		must(t, err)
		before := lease.ID()
		proxy.cut.Store(true)
		if lease.Update(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 4}) == nil || lease.Bind(ctx, bound) == nil {
			t.Fatal("the answer was not lost")
		}
		proxy.cut.Store(false)
		must(t, lease.Renew(ctx))
		l := f.view(t).Leader
		if !l.Held || l.Session != lease.ID() || (l.Session != before) != done {
			t.Errorf("done %v: the lease is %s, was %s, and the leader is %+v", done, lease.ID(), before, l)
		}
		must(t, lease.Bind(ctx, bound))
		if bound := f.view(t).Leader; bound.Ready != done || (bound.Timeline == 4) != done {
			t.Errorf("done %v: Bind changed the leader key to %+v", done, bound)
		}
		must(t, lease.Release(ctx))
		if f.view(t).Leader.Held {
			t.Error("the lock is still held after Release")
		}
	}
}

// failingClient returns a client whose requests below path fail with code, as often as the
// counter says.
func (f *fixture) failingClient(t *testing.T, path string, code int) (*registry.Client, *atomic.Int32) {
	t.Helper()
	consul := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.server.Address})
	var failures atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, path) && failures.Add(-1) >= 0 {
			http.Error(rw, "rpc error making call: i/o deadline reached", code)
			return
		}
		consul.ServeHTTP(rw, r)
	}))
	t.Cleanup(server.Close)
	c, err := registry.Open(registry.Config{Address: server.Listener.Addr().String(), Token: f.server.Token})
	must(t, err)
	return c, &failures
}

// Commands retry after any server error. Daemons get the error at once.
func testRetry(t *testing.T, f *fixture) {
	ctx := t.Context()
	must(t, f.Store.CreateCluster(ctx, cluster.Info{ID: "c1", Schema: cluster.Schema}))
	must(t, f.Store.AddNode(ctx, cluster.Node{Name: "beta", Address: "10.0.0.2", Kind: cluster.Manager}))
	for path, call := range map[string]func(*registry.Client) error{
		"/v1/health":  func(c *registry.Client) error { _, err := c.Checks.Health(ctx); return err },
		"/v1/catalog": func(c *registry.Client) error { return c.Raft.RemovePeer(ctx, "beta") },
		"/v1/txn":     func(c *registry.Client) error { return c.Store.RemoveNode(ctx, "beta", "alpha") },
	} {
		c, failures := f.failingClient(t, path, http.StatusInternalServerError)
		failures.Store(3)
		want(t, call(c), registry.ErrUnavailable)
		must(t, registry.Retry(ctx, func() error { return call(c) }))
	}

	// A transfer is the exception: the agent changes to a working server only after an error.
	c, failures := f.failingClient(t, "/v1/operator/raft", http.StatusInternalServerError)
	servers, err := f.Raft.Servers(ctx)
	must(t, err)
	failures.Store(1)
	must(t, c.Raft.Transfer(ctx, servers[0].Node))
}

// A Consul leader that has just started denies sessions that are still in its log.
func testSessionNotKnownYet(t *testing.T, f *fixture) {
	lease := f.acquire(t, time.Minute)
	c, failures := f.failingClient(t, "/v1/session/renew", http.StatusNotFound)
	failures.Store(1)
	must(t, c.Lock.Renew(t.Context(), lease.ID()))
	must(t, lease.Release(t.Context()))
	want(t, c.Lock.Renew(t.Context(), lease.ID()), cluster.ErrSessionGone)
}

// lossyProxy is a proxy to Consul's API that can drop transactions or their responses.
type lossyProxy struct {
	address string
	cut     atomic.Bool
}

func newLossyProxy(t *testing.T, s *registrytest.Server, arrives bool) *lossyProxy {
	t.Helper()
	w := &lossyProxy{}
	consul := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: s.Address})
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		lost := w.cut.Load() && r.URL.Path == "/v1/txn"
		if !lost {
			consul.ServeHTTP(rw, r)
			return
		}
		if arrives {
			consul.ServeHTTP(httptest.NewRecorder(), r)
		}
		panic(http.ErrAbortHandler)
	}))
	t.Cleanup(server.Close)
	w.address = server.Listener.Addr().String()
	return w
}

// The active node takes the lock again between two renewals, so it cannot wait for the cleanup.
func testAcquireEndsWithContext(t *testing.T, f *fixture) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	hang, resume := context.WithTimeout(t.Context(), 3*time.Second)
	defer resume()
	consul := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.server.Address})
	server := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/txn" {
			cancel()
			panic(http.ErrAbortHandler)
		}
		if strings.HasPrefix(r.URL.Path, "/v1/session/destroy") {
			<-hang.Done()
		}
		consul.ServeHTTP(rw, r)
	}))
	t.Cleanup(server.Close)
	c, err := registry.Open(registry.Config{Address: server.Listener.Addr().String(), Token: f.server.Token})
	must(t, err)
	if _, err := c.Lock.Acquire(ctx, cluster.Leader{Node: "a", Epoch: 1}, time.Hour, nil); err == nil {
		t.Fatal("the lock was taken without a transaction")
	}
	if hang.Err() != nil {
		t.Error("Acquire waited for Consul after its context had ended")
	}
	resume()
	waitFor(t, "the session is destroyed", func() bool { return len(f.sessions(t)) == 0 })
}

func testLockExpires(t *testing.T, f *fixture) {
	short := time.Second
	start := time.Now()
	lease := f.acquire(t, short)
	if lease.TTL() != time.Second {
		t.Errorf("the TTL is %s, want 1s", lease.TTL())
	}
	waitFor(t, "the session expires", func() bool { return !f.view(t).Leader.Held })
	took := time.Since(start)
	t.Logf("a session with a TTL of %s was gone after %s", short, took)
	if took < short {
		t.Errorf("the lock was free after %s, before its TTL was over", took)
	}
	want(t, f.Lock.Renew(t.Context(), lease.ID()), cluster.ErrSessionGone)

	// Another node can renew the session.
	next := f.acquire(t, short)
	for range 12 {
		must(t, f.server.Client().Lock.Renew(t.Context(), next.ID()))
		time.Sleep(short / 4)
	}
	must(t, next.Update(t.Context(), cluster.Leader{Node: "a", Epoch: 1, Ready: true}))
}

func testAdopt(t *testing.T, f *fixture) {
	ctx := t.Context()
	lease := f.acquire(t, long)
	again, err := f.server.Client().Lock.Adopt(ctx, "a", 1)
	must(t, err)
	if again.ID() != lease.ID() || again.TTL() != long {
		t.Errorf("adopted %s with TTL %s", again.ID(), again.TTL())
	}
	must(t, again.Update(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true}))
	_, err = f.Lock.Adopt(ctx, "b", 1)
	want(t, err, cluster.ErrSessionGone)
	_, err = f.Lock.Adopt(ctx, "a", 2)
	want(t, err, cluster.ErrSessionGone)
	must(t, again.Release(ctx))
	_, err = f.Lock.Adopt(ctx, "a", 1)
	want(t, err, cluster.ErrSessionGone)
}

func testRelease(t *testing.T, f *fixture) {
	ctx := t.Context()
	lease := f.acquire(t, long)
	must(t, lease.Renew(ctx))
	must(t, lease.Update(ctx, cluster.Leader{Node: "a", Epoch: 1, Ready: true, Timeline: 4}))
	if l := f.view(t).Leader; !l.Ready || !l.Held || l.Timeline != 4 {
		t.Errorf("unexpected leader key: %+v", l)
	}
	must(t, lease.Release(ctx))
	must(t, lease.Release(ctx))
	if l := f.view(t).Leader; l.Ready || l.Held || l.Timeline != 4 {
		t.Errorf("released leader: %+v", l)
	}
	want(t, lease.Update(ctx, cluster.Leader{Node: "a"}), cluster.ErrSessionGone)
	if n := len(f.sessions(t)); n != 0 {
		t.Errorf("%d sessions are left, want 0", n)
	}
	f.acquire(t, long)
}

func testChecks(t *testing.T, f *fixture) {
	ctx := t.Context()
	want(t, f.Checks.Post(ctx, cluster.CheckPort, true, ""), registry.ErrNotRegistered)
	f.registerChecks(t)
	must(t, f.Checks.Post(ctx, cluster.CheckPort, false, "refused"))
	waitFor(t, "the failure is known", func() bool { return f.health(t)["postgres-port"] == registry.CheckState{Output: "refused"} })
	f.registerChecks(t) // a daemon that restarts
	if h := f.health(t); h["postgres-port"].OK || !h["postgres-answer"].OK || !h[cluster.SerfHealth].OK {
		t.Errorf("registering again changed the state: %+v", h)
	}

	// The servers disagree with the agent, which believes that it is in sync.
	node := f.server.Config.Name
	inSync := func(wanted bool) func() bool {
		return func() bool { got, err := f.Checks.InSync(ctx, node); return err == nil && got == wanted }
	}
	// An agent that still has to sync a check's output would repair this by itself.
	must(t, f.Checks.Post(ctx, cluster.CheckAnswer, true, "answers"))
	waitFor(t, "the servers have the output", func() bool { return f.health(t)["postgres-answer"].Output == "answers" })
	waitFor(t, "the checks are in sync", inSync(true))
	f.passOnAgentOnly(t, cluster.CheckAnswer)
	if !inSync(false)() || f.health(t)["postgres-answer"].OK {
		t.Errorf("the servers have %+v, want a failing check that is out of sync", f.health(t))
	}
	must(t, f.Checks.Post(ctx, cluster.CheckAnswer, true, "answers"))
	if !inSync(false)() {
		t.Error("an unchanged post was synced to the servers")
	}
	f.registerChecks(t)
	waitFor(t, "registering again syncs the checks", inSync(true))
	if !f.health(t)["postgres-answer"].OK {
		t.Error("the check does not pass")
	}

	// A check without updates fails when its TTL expires.
	must(t, f.Checks.Register(ctx, f.server.Config.Name, map[cluster.Check]time.Duration{cluster.CheckAnswer: time.Second}))
	waitFor(t, "the TTL ends", func() bool { return !f.health(t)["postgres-answer"].OK })
	must(t, f.Checks.Register(ctx, f.server.Config.Name, map[cluster.Check]time.Duration{cluster.CheckAnswer: time.Hour}))
	waitFor(t, "the port check is still there", func() bool { return len(f.health(t)) == 3 })
	if f.health(t)["postgres-answer"].OK {
		t.Error("registering again made a check pass whose TTL had ended")
	}
}

package registry_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/registry"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// deadline limits every wait in these tests; none asserts how long a wait takes. An agent whose
// first sync finds no leader retries after 15 to 30 s (retryFailIntv in Consul's agent/ae/ae.go).
const deadline = time.Minute

// TestRegistry runs all single-server tests on one server, and empties it between them.
func TestRegistry(t *testing.T) {
	server := registrytest.Start(t, "127.10.1.1")
	raw := rawClient(t, server)
	for _, test := range []struct {
		name string
		run  func(*testing.T, *fixture)
	}{
		{"empty store is no cluster", testEmptyStore},
		{"cluster is created once", testCreateCluster},
		{"options are merged", testOptions},
		{"a pause is kept until it ends", testPause},
		{"nodes are added, updated and removed", testNodes},
		{"a node that is elected during its removal stays", testRemovalAfterElection},
		{"a removal sees one that overtakes it", testRemovalAfterRemoval},
		{"concurrent updates of a node all count", testConcurrentUpdates},
		{"the elected key only moves forward", testElected},
		{"sync set is compare-and-set", testSync},
		{"values of later versions", testMalformed},
		{"watch reports only changes", testWatch},
		{"watch restarts where the index went back", testIndexReset},
		{"lock is exclusive and leaves no session behind", testLockHeld},
		{"a failed attempt ends with its context", testAcquireEndsWithContext},
		{"lock is only for the assigned", testLockAssigned},
		{"lock frees when a check fails", testLockFailedCheck},
		{"lock is bound although the answer is lost", testLockBoundLostAnswer},
		{"lock frees when the session expires", testLockExpires},
		// This comes after a slow test. At a random time in its first 3 s, an agent syncs all checks,
		// which undoes failOnServers.
		{"lock is bound without being free", testLockBound},
		{"commands retry", testRetry},
		{"a session is not known yet", testSessionNotKnownYet},
		{"lock can be adopted", testAdopt},
		{"lock is written and released", testRelease},
		{"checks keep their state", testChecks},
		{"DNS returns the node by its role", testAnnounce},
		{"events are bounded", testEvents},
		{"a long event is cut", testLongEvent},
		{"an event loses long data", testEventWithLongData},
		{"events are watched", testWatchEvents},
		{"changes are archived for 90 days", testArchive},
		{"tokens", testTokens},
		{"tokens for a name in use", testTokenNameInUse},
		{"tokens of a removed node", testTokensOfRemoved},
		{"tokens of an interrupted removal", testTokensOfInterruptedRemoval},
		{"one of many uses a token", testTokenRace},
		{"autopilot", testAutopilot},
		{"foreign locks are released", testForeignLocks},
	} {
		t.Run(test.name, func(t *testing.T) {
			f := &fixture{Client: server.Client(), server: server, raw: raw}
			f.reset(t)
			test.run(t, f)
		})
	}
}

type fixture struct {
	*registry.Client
	server *registrytest.Server
	raw    *api.Client
}

func rawClient(t *testing.T, s *registrytest.Server) *api.Client {
	t.Helper()
	c, err := api.NewClient(&api.Config{Address: s.Address, Token: s.Token})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func (f *fixture) reset(t *testing.T) {
	t.Helper()
	if _, err := f.raw.KV().DeleteTree("", nil); err != nil {
		t.Fatal(err)
	}
	sessions, _, err := f.raw.Session().List(nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range sessions {
		if _, err := f.raw.Session().Destroy(s.ID, nil); err != nil {
			t.Fatal(err)
		}
	}
	services, err := f.raw.Agent().Services()
	if err != nil {
		t.Fatal(err)
	}
	for id := range services {
		must(t, f.raw.Agent().ServiceDeregister(id))
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func want(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("error %v, want %v", err, target)
	}
}

func (f *fixture) view(t *testing.T) cluster.View {
	t.Helper()
	v, err := f.Store.View(t.Context())
	must(t, err)
	return v
}

func (f *fixture) createCluster(t *testing.T) {
	t.Helper()
	must(t, f.Store.CreateCluster(t.Context(), cluster.Info{ID: "c1", Schema: cluster.Schema, Created: time.Now()}))
}

// waitFor waits until f returns true.
func waitFor(t *testing.T, what string, f func() bool) {
	t.Helper()
	end := time.Now().Add(deadline)
	for !f() {
		if time.Now().After(end) {
			t.Fatalf("timed out after %s waiting for: %s", deadline, what)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func testEmptyStore(t *testing.T, f *fixture) {
	v := f.view(t)
	if v.Info != nil || len(v.Nodes) != 0 || v.Leader.Held || v.ElectedIndex != 0 || v.Index == 0 {
		t.Errorf("view of an empty store: %+v", v)
	}
	_, _, err := f.Store.SetOptions(t.Context(), cluster.Options{"sync_mode": "strict"})
	want(t, err, registry.ErrNoCluster)
	want(t, f.Store.AddNode(t.Context(), cluster.Node{Name: "n1"}), registry.ErrNoCluster)
}

func testCreateCluster(t *testing.T, f *fixture) {
	f.createCluster(t)
	f.createCluster(t) // the same start, repeated
	err := f.Store.CreateCluster(t.Context(), cluster.Info{ID: "c2"})
	want(t, err, registry.ErrClusterExists)
	if v := f.view(t); v.Info.ID != "c1" {
		t.Errorf("cluster: %+v", v.Info)
	}
}

func testPause(t *testing.T, f *fixture) {
	ctx := t.Context()
	if _, err := f.Store.SetPause(ctx, &cluster.Pause{By: "a"}); !errors.Is(err, registry.ErrNoCluster) {
		t.Errorf("without a cluster: %v", err)
	}
	if err := f.Store.CreateCluster(ctx, cluster.Info{ID: "x", Options: cluster.Options{"priority": "1"}}); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		pause   *cluster.Pause
		changed bool
		by      string // in force afterwards; empty: no pause
	}{
		{nil, false, ""}, {&cluster.Pause{By: "a"}, true, "a"}, {&cluster.Pause{By: "b"}, false, "a"}, {nil, true, ""}, {&cluster.Pause{By: "b"}, true, "b"},
	} {
		changed, err := f.Store.SetPause(ctx, step.pause)
		if err != nil || changed != step.changed {
			t.Errorf("%v: changed %v, %v", step.pause, changed, err)
		}
		v, err := f.Store.View(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if v.Paused() != (step.by != "") || v.Paused() && v.Info.Paused.By != step.by || v.Info.Options["priority"] != "1" {
			t.Errorf("%v: %+v", step.pause, v.Info)
		}
	}
}

func testOptions(t *testing.T, f *fixture) {
	f.createCluster(t)
	_, _, err := f.Store.SetOptions(t.Context(), cluster.Options{"sync_mode": "strict", "priority": "5"})
	must(t, err)
	_, got, err := f.Store.SetOptions(t.Context(), cluster.Options{"priority": ""})
	must(t, err)
	if len(got) != 1 || f.view(t).Info.Options["sync_mode"] != "strict" {
		t.Errorf("options: %v", got)
	}
}

func testNodes(t *testing.T, f *fixture) {
	ctx := t.Context()
	f.createCluster(t)
	n := cluster.Node{Name: "n1", Address: "10.0.0.1", Kind: cluster.Manager, Key: "aa"}
	must(t, f.Store.AddNode(ctx, n))
	n.Version = "2" // the join was repeated after an upgrade
	must(t, f.Store.AddNode(ctx, n))
	want(t, f.Store.AddNode(ctx, cluster.Node{Name: "n1", Address: "10.0.0.2", Key: "bb"}), registry.ErrNameTaken)
	want(t, f.Store.UpdateNode(ctx, "n2", func(*cluster.Node) error { return nil }), registry.ErrUnknownNode)
	refused := errors.New("refused")
	want(t, f.Store.UpdateNode(ctx, "n1", func(*cluster.Node) error { return refused }), refused)
	must(t, f.Store.UpdateNode(ctx, "n1", func(n *cluster.Node) error { n.Name, n.Key = "other", "ab"; return nil }))
	if got := f.view(t).Nodes["n1"]; got.Name != "n1" || got.Key != "ab" {
		t.Errorf("node: %+v", got)
	}
	want(t, f.Store.RemoveNode(ctx, "n2", "op"), registry.ErrUnknownNode)
	must(t, f.Store.RemoveNode(ctx, "n1", "op"))
	must(t, f.Store.RemoveNode(ctx, "n1", "op"))
	v := f.view(t)
	if len(v.Nodes) != 0 || v.Removed["n1"].By != "op" {
		t.Errorf("after the removal: %+v", v)
	}
	must(t, f.Store.AddNode(ctx, n))
	if v := f.view(t); len(v.Removed) != 0 || v.Nodes["n1"].Address != "10.0.0.1" {
		t.Errorf("after it came back: %+v", v)
	}
}

func testConcurrentUpdates(t *testing.T, f *fixture) {
	f.createCluster(t)
	must(t, f.Store.AddNode(t.Context(), cluster.Node{Name: "n1"}))
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			err := f.Store.UpdateNode(t.Context(), "n1", func(n *cluster.Node) error { n.PostgresVer++; return nil })
			if err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if got := f.view(t).Nodes["n1"].PostgresVer; got != 8 {
		t.Errorf("only %d of 8 updates were applied", got)
	}
}

func testElected(t *testing.T, f *fixture) {
	ctx := t.Context()
	set := func(index uint64, node string, e cluster.Epoch) (bool, error) {
		return f.Store.SetElected(ctx, cluster.View{ElectedIndex: index}, cluster.Assignment{Node: node, Epoch: e})
	}
	_, err := set(0, "a", 0)
	want(t, err, registry.ErrOldEpoch)
	if ok, err := set(0, "a", 1); !ok || err != nil {
		t.Fatal(ok, err)
	}
	if ok, err := set(0, "b", 2); ok || err != nil {
		t.Fatalf("SetElected replaced an assignment that it had not seen: %v %v", ok, err)
	}
	index := f.view(t).ElectedIndex
	_, err = set(index, "b", 1)
	want(t, err, registry.ErrOldEpoch)

	// Of two elections that saw the same view, only one succeeds.
	results := make(chan bool, 2)
	for _, node := range []string{"b", "c"} {
		go func() {
			ok, err := set(index, node, 2)
			if err != nil {
				t.Error(err)
			}
			results <- ok
		}()
	}
	if first, second := <-results, <-results; first == second {
		t.Errorf("both elections returned %v, want exactly one to succeed", first)
	}
}

func testSync(t *testing.T, f *fixture) {
	ctx := t.Context()
	set := cluster.SyncSet{Epoch: 1, Active: "a", Members: []string{"b"}, K: 1}
	_, err := f.Store.SetSync(ctx, "5f3a6e5c-0000-0000-0000-000000000000", 0, set)
	want(t, err, cluster.ErrSessionGone)
	lease := f.acquire(t, long)
	write := func(index uint64) bool {
		ok, err := f.Store.SetSync(ctx, lease.ID(), index, set)
		must(t, err)
		return ok
	}
	if !write(0) || f.view(t).Sync.K != 1 {
		t.Error("SetSync did not write the first set")
	}
	index := f.view(t).SyncIndex
	set.K = 0
	if write(0) || write(index-1) {
		t.Error("SetSync succeeded with a stale index")
	}
	if !write(index) || f.view(t).Sync.K != 0 {
		t.Error("SetSync did not change the set")
	}
	again := f.view(t).SyncIndex
	if !write(again) || write(again) {
		t.Error("rewriting the same set must advance the index, so that an older write fails")
	}
	must(t, lease.Release(ctx))
	_, err = f.Store.SetSync(ctx, lease.ID(), f.view(t).SyncIndex, set)
	want(t, err, cluster.ErrSessionGone)
}

func testMalformed(t *testing.T, f *fixture) {
	put := func(key, value string) {
		if _, err := f.raw.KV().Put(&api.KVPair{Key: key, Value: []byte(value)}, nil); err != nil {
			t.Fatal(err)
		}
	}
	put("understudy/of-tomorrow", "anything")
	f.view(t)
	put("understudy/cluster", `{"id":"c1","schema":99}`)
	_, err := f.Store.View(t.Context())
	want(t, err, registry.ErrMalformed)
	put("understudy/cluster", `{`)
	_, err = f.Store.View(t.Context())
	want(t, err, registry.ErrMalformed)
}

func testEvents(t *testing.T, f *fixture) {
	ctx := t.Context()
	start := time.Now().UTC()
	var first cluster.Event
	for i := range registry.MaxEvents + 3 {
		e, err := f.Events.Append(ctx, cluster.Event{At: start.Add(time.Duration(i) * time.Second), Message: fmt.Sprint(i)})
		must(t, err)
		if i == registry.MaxEvents {
			first = e
		}
	}
	_, err := f.Events.Append(ctx, first) // appended twice
	must(t, err)
	all, err := f.Events.List(ctx, time.Time{})
	must(t, err)
	sorted := slices.IsSortedFunc(all, func(a, b cluster.Event) int { return a.At.Compare(b.At) })
	if len(all) != registry.MaxEvents || !sorted || all[0].Message != "3" {
		t.Errorf("%d events, sorted %v, from %q", len(all), sorted, all[0].Message)
	}
	late, err := f.Events.List(ctx, first.At)
	must(t, err)
	if len(late) != 3 {
		t.Errorf("%d events since the third last, want 3", len(late))
	}
}

func testArchive(t *testing.T, f *fixture) {
	var archived []history.Change
	for i, daysAgo := range []int{100, 89, 1, 0} {
		change := history.Change{Epoch: cluster.Epoch(8 + i), Steps: []history.Step{{At: time.Now().AddDate(0, 0, -daysAgo)}}}
		must(t, f.Monitor.Archive(t.Context(), change, archived))
		var err error
		archived, err = f.Monitor.Changes(t.Context())
		must(t, err)
	}
	if len(archived) != 3 || archived[0].Epoch != 9 || archived[2].Epoch != 11 {
		t.Errorf("got %+v, want the epochs 9 to 11", archived)
	}
}

func testWatchEvents(t *testing.T, f *fixture) {
	ctx, cancel := context.WithTimeout(t.Context(), deadline)
	defer cancel()
	got := make(chan cluster.Event, 10)
	append := func(e cluster.Event) {
		_, err := f.Events.Append(ctx, e)
		must(t, err)
	}
	append(cluster.Event{Message: "before"})
	go f.Events.Watch(ctx, time.Time{}, func(events []cluster.Event) {
		for _, e := range events {
			got <- e
		}
	})
	now := time.Now()
	for _, e := range []cluster.Event{
		{Message: "before"}, {Message: "now", At: now}, {Message: "from a slow clock", At: now.Add(-time.Minute)},
	} {
		if e.Message != "before" {
			append(e)
		}
		select {
		case g := <-got:
			if g.Message != e.Message {
				t.Errorf("event %q, want %q", g.Message, e.Message)
			}
		case <-ctx.Done():
			t.Fatal("no event ", e.Message)
		}
	}
}

func testRemovalAfterElection(t *testing.T, f *fixture) {
	ctx := t.Context()
	f.createCluster(t)
	for i, name := range []string{"n1", "n2"} { // first without an elected key, then with one
		must(t, f.Store.AddNode(ctx, cluster.Node{Name: name, Kind: cluster.Manager}))
		elected := errors.New("it is elected")
		want(t, f.Store.RemoveNodeIf(ctx, name, "op", func(v cluster.View) error {
			if v.Elected.Node == name {
				return elected
			}
			_, err := f.Store.SetElected(ctx, v, cluster.Assignment{Node: name, Epoch: cluster.Epoch(i + 1)})
			return err
		}), elected)
	}
	must(t, f.Store.RemoveNodeIf(ctx, "n1", "op", func(v cluster.View) error { return v.CheckRemoval("n1") }))
	if v := f.view(t); len(v.Removed) != 1 || v.Removed["n1"].By != "op" {
		t.Errorf("got the tombstones %v, want only that of n1", v.Removed)
	}
}

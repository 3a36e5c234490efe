package jobrunner

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
)

const (
	offerEvery   = time.Second
	offerTimeout = time.Second
)

// nodes knows which nodes can take a new attempt.
type nodes struct {
	mu     sync.Mutex
	byName map[string]*target // the runners and the active node
	asked  bool               // every runner was asked once
}

type target struct {
	cluster.Node
	names    []string // of the jobs that it offers; nil if it does not answer
	clock    reading
	attempts int
}

// get returns the entry of a node. The caller holds mu.
func (all *nodes) get(name string) *target {
	if all.byName[name] == nil {
		all.byName[name] = &target{}
	}
	return all.byName[name]
}

// watch asks the runners for their offers, until ctx ends.
func (all *nodes) watch(ctx context.Context, peers *api.Client, view func() *cluster.View) {
	for pause := time.Duration(0); wait.Sleep(ctx, pause) == nil; pause = offerEvery {
		try, cancel := context.WithTimeout(ctx, offerTimeout)
		var asking sync.WaitGroup
		for name, n := range view().Nodes {
			if n.Kind != cluster.Runner {
				continue
			}
			asking.Go(func() {
				offer, _ := peers.JobOffer(try, n) // one that fails offers nothing
				all.mu.Lock()
				defer all.mu.Unlock()
				r := all.get(name)
				r.Node, r.names, r.clock = n, offer.Names, reading{offer.Clock, time.Now()}
			})
		}
		asking.Wait()
		cancel()
		all.mu.Lock()
		all.asked = true
		all.mu.Unlock()
	}
}

// place returns the node for a new attempt. The caller holds mu.
func (all *nodes) place(j config.Job, active cluster.Node) (*target, error) {
	able := map[string]int{}
	for name, r := range all.byName {
		if slices.Contains(r.names, j.Name) && time.Since(r.clock.received) < 2*(offerEvery+offerTimeout) {
			able[name] = r.attempts
		}
	}
	name := jobs.Place(j.Where, active.Name, able)
	if name == "" || j.Where != jobs.OnActive && !all.asked {
		return nil, errors.New("no reachable runner declares this job and has a working file-sync")
	}
	r := all.get(name)
	if name != active.Name {
		return r, nil
	}
	now := time.Now()
	clock, err := deadman.ToBootTime(now)
	r.Node, r.clock = active, reading{clock, now}
	return r, err
}

// take chooses the node for a new attempt, and counts the attempt.
func (all *nodes) take(j config.Job, active cluster.Node) (cluster.Node, error) {
	all.mu.Lock()
	defer all.mu.Unlock()
	r, err := all.place(j, active)
	if err != nil {
		return cluster.Node{}, err
	}
	r.attempts++
	return r.Node, nil
}

// clockOf returns the latest reading of a node's clock. That of a silent runner is its boot, which
// is never too late.
func (all *nodes) clockOf(node string) reading {
	all.mu.Lock()
	defer all.mu.Unlock()
	return all.get(node).clock
}

// check returns why a job cannot start now, as far as that is known.
func (all *nodes) check(j config.Job, active cluster.Node) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	_, err := all.place(j, active)
	return err
}

func (all *nodes) count(node string, change int) {
	all.mu.Lock()
	defer all.mu.Unlock()
	all.get(node).attempts += change
}

// avoid gives a runner no attempt of a job until its next offer.
func (all *nodes) avoid(node, job string) {
	all.mu.Lock()
	defer all.mu.Unlock()
	r := all.get(node)
	r.names = slices.DeleteFunc(r.names, func(name string) bool { return name == job })
}

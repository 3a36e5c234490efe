package rig

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Status is the subset of cluster status --json that the tests need.
type Status struct {
	Active   string          `json:"active"`
	Epoch    cluster.Epoch   `json:"epoch"`
	Timeline uint32          `json:"timeline"`
	Sync     cluster.SyncSet `json:"sync"`
	Nodes    []NodeStatus    `json:"nodes"`
}

// NodeStatus is one node of a Status.
type NodeStatus struct {
	Name     string            `json:"name"`
	Kind     cluster.Kind      `json:"kind"`
	State    string            `json:"state"`
	Checks   map[string]string `json:"checks"`
	LagBytes *int64            `json:"lag_bytes"`
	Timeline uint32            `json:"timeline"`
	Epoch    cluster.Epoch     `json:"epoch"`
}

// Standbys returns all managers except the active node.
func (s Status) Standbys() []string {
	var names []string
	for _, n := range s.Nodes {
		if n.Name != s.Active && n.Kind.HasDatabase() {
			names = append(names, n.Name)
		}
	}
	return names
}

// Problems lists the reasons why a cluster is not healthy. A healthy cluster has one active node,
// all other managers are standbys on its timeline and in its sync set, and every check passes.
func Problems(s Status) []string {
	if s.Active == "" {
		return []string{"no node is active"}
	}
	var out []string
	add := func(format string, args ...any) { out = append(out, fmt.Sprintf(format, args...)) }
	for _, n := range s.Nodes {
		want := "standby"
		switch {
		case n.Name == s.Active:
			want = "active"
		case !n.Kind.HasDatabase():
			want = string(n.Kind)
		}
		switch {
		case n.State != want:
			add("%s is %s", n.Name, n.State)
			continue
		case !n.Kind.HasDatabase():
		case n.Timeline != s.Timeline:
			add("%s is on timeline %d, not %d", n.Name, n.Timeline, s.Timeline)
		case n.LagBytes == nil:
			add("%s does not stream", n.Name)
		}
		for _, check := range slices.Sorted(maps.Keys(n.Checks)) {
			if n.Checks[check] != "OK" && n.Checks[check] != "MAINT" {
				add("%s of %s is %s", check, n.Name, n.Checks[check])
			}
		}
	}
	standbys := s.Standbys()
	slices.Sort(standbys)
	switch {
	case s.Sync.Epoch != s.Epoch || s.Sync.Active != s.Active:
		add("the sync set is of epoch %d", s.Sync.Epoch)
	case !slices.Equal(s.Sync.Members, standbys) || s.Sync.K < 1:
		add("the sync set is %d of %v", s.Sync.K, s.Sync.Members)
	}
	return out
}

// Status returns the cluster's status from the first node that answers.
func (r *Rig) Status(ctx context.Context) (Status, error) {
	var s Status
	err := r.queryJSON(ctx, &s, "cluster", "status", "--json")
	return s, err
}

// pollInterval is the delay between two health checks.
const pollInterval = 300 * time.Millisecond

// WaitHealthy waits until the cluster is healthy in an epoch after the given one. The error
// describes the last problems seen.
func (r *Rig) WaitHealthy(ctx context.Context, after cluster.Epoch) (s Status, err error) {
	lastErr := errors.New("no node has answered yet")
	err = wait.Until(ctx, pollInterval, func() (bool, error) {
		var err error
		if s, err = r.Status(ctx); err == nil {
			problems := Problems(s)
			if s.Epoch <= after {
				problems = append(problems, fmt.Sprintf("the epoch is still %d", s.Epoch))
			}
			if len(problems) == 0 {
				return true, nil
			}
			err = errors.New(strings.Join(problems, "; "))
		}
		if ctx.Err() == nil { // an attempt that ctx has interrupted says nothing
			lastErr = err
		}
		return false, nil
	})
	if err != nil {
		return s, fmt.Errorf("the cluster did not become healthy: %w: %w", err, lastErr)
	}
	return s, nil
}

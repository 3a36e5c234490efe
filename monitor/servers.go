package monitor

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// strayAfter is how long a server may outlast its membership. A removal waits 30 s for a node that
// does not answer.
const strayAfter = 45 * time.Second

// watchServers reports the servers that have been strays for strayAfter, until ctx ends.
func (v *vitals) watchServers(ctx context.Context, view func() cluster.View, list func(context.Context) ([]string, error)) {
	var since map[string]time.Time
	for wait.Sleep(ctx, measureEvery) == nil {
		addresses, err := list(ctx)
		members := view()
		if err != nil || len(members.Nodes) == 0 {
			continue // another alarm reports that Consul cannot be read
		}
		var strays []string
		before := since
		since = map[string]time.Time{}
		for _, address := range members.StrayServers(addresses) {
			if since[address] = before[address]; since[address].IsZero() {
				since[address] = time.Now()
			}
			if time.Since(since[address]) >= strayAfter {
				strays = append(strays, address)
			}
		}
		v.strayServers.Store(&strays)
	}
}

// watchRaftLog reports whether this node's Consul server lacks a change that the leader had one
// period ago, until ctx ends. A server that cannot write its log still answers Raft's heartbeats.
func (v *vitals) watchRaftLog(ctx context.Context, indexes func(context.Context) (leader, local uint64, err error)) {
	var before uint64
	for wait.Sleep(ctx, measureEvery) == nil {
		leader, local, err := indexes(ctx)
		if err != nil {
			continue // another alarm reports that Consul cannot be read
		}
		v.raftBehind.Store(local < min(before, leader)) // a restore of Consul lowers the index
		before = leader
	}
}

package membership

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry/registrytest"
)

// consul-watcher moves Consul's leader after a hand-over. That must not break off 'certs rotate'.
func TestRecordCertificateWhileConsulsLeaderMoves(t *testing.T) {
	addresses := []string{"127.30.9.11", "127.30.9.12"}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	reg := registrytest.Start(t, addresses[0]).Client()
	m := newMembers(t)
	host := &node.Host{Certs: m.dirs["n1"], Record: node.Record{Node: m.nodes["n1"]}}
	must(t, reg.CreateCluster(ctx, cluster.Info{ID: "c1"}))
	must(t, reg.AddNode(ctx, host.Record.Node))

	registrytest.Join(t, addresses[1], addresses[0])
	must(t, reg.WaitVoter(ctx, registrytest.NodeName(addresses[1])))
	var moves atomic.Int32
	go func() {
		for ; ctx.Err() == nil; time.Sleep(500 * time.Millisecond) {
			if reg.TransferRaftLeader(ctx, registrytest.NodeName(addresses[(moves.Load()+1)%2])) == nil {
				moves.Add(1)
			}
		}
	}()
	for ; moves.Load() < 8; time.Sleep(time.Millisecond) {
		must(t, RecordCertificate(host, reg)(ctx))
	}
}

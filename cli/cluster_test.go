package cli

import (
	"context"
	"errors"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/registry"
)

func TestAddressHint(t *testing.T) {
	for address, want := range map[string]bool{"127.0.0.1": false, "203.0.113.77": true} {
		err := withAddressHint(syscall.ECONNREFUSED, cluster.Node{Name: "alpha", Address: address})
		if !errors.Is(err, syscall.ECONNREFUSED) || strings.Contains(err.Error(), "Is it a clone of alpha?") != want {
			t.Errorf("%s: %v", address, err)
		}
	}
}

func TestVotersHint(t *testing.T) {
	for verdict, want := range map[cluster.Verdict]bool{cluster.Majority: true, cluster.Undecided: false} {
		err := withVotersHint(registry.ErrUnavailable, cluster.VerdictReport{Verdict: verdict, Reached: []string{"a", "b"}, UnusableLeader: cluster.AnyLeader})
		if !errors.Is(err, registry.ErrUnavailable) || strings.Contains(err.Error(), "Consul's data was deleted") != want {
			t.Errorf("%s: %v", verdict, err)
		}
	}
}

// Raft can have more voters than the cluster has, so most members may be no quorum.
func TestVotersHintNamesTheSilentVoters(t *testing.T) {
	v := cluster.VerdictReport{Verdict: cluster.Majority, Reached: []string{"a", "b"}, Missing: []string{"c"}}
	if err := withVotersHint(registry.ErrUnavailable, v); !strings.Contains(err.Error(), "start c too") {
		t.Error(err)
	}
}

// The probes use only the API's port. A firewall on Consul's ports looks like lost data to them.
func TestVotersHintNamesConsulsPorts(t *testing.T) {
	v := cluster.VerdictReport{Verdict: cluster.Majority, Reached: []string{"a", "b"}}
	if err := withVotersHint(registry.ErrUnavailable, v); !strings.Contains(err.Error(), "ports 8300") {
		t.Error(err)
	}
}

func TestVotersHintNamesAnUnusableLeader(t *testing.T) {
	v := cluster.VerdictReport{Verdict: cluster.Majority, Reached: []string{"a", "b"}, UnusableLeader: "c"}
	for _, cause := range []error{registry.ErrUnavailable, context.DeadlineExceeded} {
		err := withVotersHint(cause, v)
		if !errors.Is(err, cause) || !strings.Contains(err.Error(), "'systemctl stop understudy-consul' on c;") || strings.Contains(err.Error(), "deleted") {
			t.Error(err)
		}
	}
}

// A restore pauses the cluster, and refuses 'cluster resume'.
func TestNoActiveNodeInARestore(t *testing.T) {
	_, err := active(cluster.View{Info: &cluster.Info{Restore: &cluster.Restore{Node: "b", Step: cluster.RestoreDatabase}}})
	if !errors.Is(err, errNoActive) || strings.Contains(err.Error(), "resume") || !strings.Contains(err.Error(), "'understudy restore --yes' on b") {
		t.Error(err)
	}
}

// Only the restoring node can continue without --at, and 'latest' may have the mistake by then.
func TestStatusSaysHowToRepeatALostRestore(t *testing.T) {
	var out strings.Builder
	to := time.Date(2026, 12, 24, 17, 0, 0, 0, time.FixedZone("CET", 3600))
	printStatus(&out, clusterStatus{Restore: &cluster.Restore{Node: "b", To: to}})
	for _, want := range []string{"'understudy restore --yes' on b", "'understudy restore --at 2026-12-24T16:00:00Z --yes' on another manager"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("%q is missing in:\n%s", want, &out)
		}
	}
}

// An unfinished start has usually stopped the application.
func TestAnUnfinishedStartNamesTheLeaderUnits(t *testing.T) {
	h := &node.Host{Record: node.Record{Done: []string{"check", "CA"}}}
	h.Config.Services.Leader = []string{"worker.service"}
	for _, cause := range []error{context.Canceled, errors.New("failed")} {
		if err := withNextStep(cause, "start", h); !strings.Contains(err.Error(), "leader units may be stopped") {
			t.Errorf("got %q", err)
		}
	}
}

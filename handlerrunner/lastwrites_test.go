package handlerrunner

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/election"
	"github.com/understudy-ha/understudy/cluster/wal"
)

// newHandler returns the Handler of a new node, without running it.
func newHandler(t *testing.T, o Options) *Handler {
	t.Helper()
	o.StateFile, o.Log = filepath.Join(t.TempDir(), "state.json"), slog.New(slog.DiscardHandler)
	h, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	return h
}

// silentMinority never answer.
type silentMinority struct{ MinorityPeers }

func (silentMinority) LastWrite(ctx context.Context, _ cluster.Node, _ wal.LSN) (election.LastWrite, error) {
	<-ctx.Done()
	return election.LastWrite{}, ctx.Err()
}

// A node that hands over compares the last writes in its driver. A peer that is cut off again must
// not block it forever.
func TestLastWritesGiveUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHandler(t, Options{Node: "a", MinorityPeers: silentMinority{}})
		answers := []election.Answer{{Node: "b", Partition: &cluster.Partition{Active: "b"}}}
		began := time.Now()
		h.lastWrites.addTo(context.Background(), cluster.View{}, answers)
		if took := time.Since(began); took > lastWriteTimeout+requestTimeout {
			t.Errorf("took %s, want at most %s", took, lastWriteTimeout+requestTimeout)
		}
		if answers[0].LastWrite != nil {
			t.Errorf("b's last write is %v, want it unknown", answers[0].LastWrite)
		}
	})
}

// stalledMinority answer at once, but the answers spend the given times in transit. Later requests
// fail.
type stalledMinority struct {
	MinorityPeers
	transits []time.Duration
}

func (m *stalledMinority) LastWrite(context.Context, cluster.Node, wal.LSN) (election.LastWrite, error) {
	if len(m.transits) == 0 {
		return election.LastWrite{}, errors.New("no route to host")
	}
	w := election.LastWrite{At: noon, Clock: time.Now(), ServedBy: "b"}
	<-time.After(m.transits[0])
	m.transits = m.transits[1:]
	return w, nil
}

// One late answer must not look like a difference between the clocks. It would decide the heal.
// Neither must the time that a node spends on asking again.
func TestLastWriteIsAskedAgainIfLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, transits := range [][]time.Duration{{3 * time.Second, 0}, {2 * time.Second}, {2 * time.Second, 3 * time.Second}} {
			h := newHandler(t, Options{Node: "a", MinorityPeers: &stalledMinority{transits: transits}})
			answers := []election.Answer{{Node: "b", Partition: &cluster.Partition{Active: "b"}}}
			h.lastWrites.addTo(t.Context(), cluster.View{}, answers)
			own := election.Answer{Node: "a", LastWrite: &election.LastWrite{At: noon.Add(-time.Hour), Clock: time.Now()}}
			if wins, why := election.MinorityWins("most-recent", own, answers[0]); !wins {
				t.Errorf("with answers that take %v, the minority loses: %s", transits, why)
			}
		}
	})
}

// noonCommit has a commit from noon, and its clock still shows noon.
type noonCommit struct{ Postgres }

var noon = time.Date(2026, 6, 1, 12, 0, 0, 0, time.UTC)

func (noonCommit) LastCommit(context.Context, wal.LSN) (election.LastWrite, error) {
	return election.LastWrite{At: noon, Clock: noon}, nil
}

// A time in the WAL comes from the writer's clock. So the answer reports the writer's clock, not
// that of the standby that is asked.
func TestLastWriteReportsTheWritersClock(t *testing.T) {
	behind := -30 * time.Second
	for name, c := range map[string]struct {
		leader    string
		partition *cluster.Partition
		db        cluster.Database
		clock     time.Time
	}{
		"a primary":                         {"b", nil, cluster.Database{Primary: cluster.Yes, Ahead: &behind}, noon},
		"the last active, a standby now":    {"b", nil, cluster.Database{Primary: cluster.No, Ahead: &behind}, noon},
		"a minority's stopped primary":      {"a", &cluster.Partition{Active: "b"}, cluster.Database{}, noon},
		"a standby in a minority":           {"a", &cluster.Partition{Active: "c"}, cluster.Database{Primary: cluster.No, Ahead: &behind}, noon.Add(behind)},
		"a standby":                         {"a", nil, cluster.Database{Primary: cluster.No, Ahead: &behind}, noon.Add(behind)},
		"a standby that has never streamed": {"a", nil, cluster.Database{Primary: cluster.No}, time.Time{}},
	} {
		h := newHandler(t, Options{Node: "b", Postgres: noonCommit{}})
		h.view.latest.Leader.Node, h.state.state.Minority, h.db.last = c.leader, c.partition, c.db
		got, err := h.LastWrite(t.Context(), 0)
		got.Took = 0
		if err != nil || got != (election.LastWrite{At: noon, Clock: c.clock, ServedBy: c.partition.ServedBy()}) {
			t.Errorf("%s: %v, %v, want the clock %s", name, got, err, c.clock)
		}
	}
}

// A formerly active node that follows nobody yet does not use the clock of its earlier upstream.
func TestWriterClockOffset(t *testing.T) {
	fast := 30 * time.Second
	standby := cluster.Database{Primary: cluster.No, Ahead: &fast}
	alone := cluster.Database{Primary: cluster.No}
	was := cluster.Database{Ahead: writerClockOffset(cluster.Database{Primary: cluster.Yes}, standby)}
	for name, c := range map[string]struct {
		now, past cluster.Database
		want      *time.Duration
	}{
		"streams":                       {standby, alone, &fast},
		"streamed":                      {alone, standby, &fast},
		"its server is down":            {cluster.Database{}, standby, &fast},
		"was active since":              {alone, was, new(time.Duration)},
		"was active, and streams again": {standby, was, &fast},
		"has never streamed":            {alone, alone, nil},
	} {
		got := writerClockOffset(c.now, c.past)
		if (got == nil) != (c.want == nil) || got != nil && *got != *c.want {
			t.Errorf("%s: %v, want %v", name, got, c.want)
		}
	}
}

// A claim is judged like an election. A node that builds on an aborted promotion is not elected,
// however recent its last write is.
func TestClaimAfterAbortedPromotion(t *testing.T) {
	late := election.LastWrite{At: noon.Add(time.Hour), Clock: noon}
	for name, c := range map[string]struct {
		line cluster.Epoch
		want error
	}{
		"no promotion of its own":                  {0, nil},
		"after an aborted promotion":               {1, ErrClaimRefused},
		"after a promotion that the cluster knows": {2, nil},
	} {
		h := newHandler(t, Options{Node: "b", Postgres: noonCommit{}})
		h.view.latest.Sync, h.db.last.Primary = cluster.SyncSet{Epoch: 2, Active: "b"}, cluster.Yes
		a := election.Answer{Node: "a", PromotedIn: c.line, Partition: &cluster.Partition{Active: "a"}, LastWrite: &late}
		own := election.Answer{Node: "b", LastWrite: &election.LastWrite{At: noon, Clock: noon}}
		if _, err := h.lastWrites.judge(own, claim{Answer: a, at: time.Now()}); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}

// movedMinority answer from a minority that the election does not know.
type movedMinority struct{ MinorityPeers }

func (movedMinority) LastWrite(_ context.Context, n cluster.Node, _ wal.LSN) (election.LastWrite, error) {
	return election.LastWrite{At: noon, Clock: noon, ServedBy: n.Name}, nil
}

// Writes that a node made after it answered do not belong to the WAL that it answered with.
func TestLastWriteBelongsToTheAnswer(t *testing.T) {
	h := newHandler(t, Options{Node: "a", MinorityPeers: movedMinority{}})
	answers := []election.Answer{{Node: "b", Partition: &cluster.Partition{Active: "b"}}, {Node: "c", Partition: &cluster.Partition{Active: "b"}}, {Node: "d"}}
	nodes := map[string]cluster.Node{"b": {Name: "b"}, "c": {Name: "c"}, "d": {Name: "d"}}
	h.lastWrites.addTo(t.Context(), cluster.View{Nodes: nodes}, answers)
	if answers[0].LastWrite == nil || answers[1].LastWrite != nil || answers[2].LastWrite != nil {
		t.Errorf("got the last writes b %v, c %v, d %v; want only b's", answers[0].LastWrite, answers[1].LastWrite, answers[2].LastWrite)
	}
}

package handlerrunner

import (
	"log/slog"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/wal"
)

func TestLastConnected(t *testing.T) {
	const here = 1 << 30
	began := time.Date(2024, 3, 1, 12, 0, 0, 0, time.UTC)
	streams := func(name string, flushed wal.LSN) cluster.Downstream {
		return cluster.Downstream{Name: name, Flushed: flushed}
	}
	for name, c := range map[string]struct {
		standbys []cluster.Downstream
		members  []string
		after    time.Duration // since b and c were last seen
		want     []string
	}{
		"a standby that has caught up is admitted":               {[]cluster.Downstream{streams("b", here-caughtUpLag)}, nil, 0, []string{"b"}},
		"one that is too far behind is not":                      {[]cluster.Downstream{streams("b", here-caughtUpLag-1)}, nil, 0, nil},
		"a member may fall behind while it streams":              {[]cluster.Downstream{streams("b", 1)}, []string{"b"}, 0, []string{"b"}},
		"a member that has just gone is kept":                    {nil, []string{"b"}, dropAfter - 1, []string{"b"}},
		"a member that is gone for long is not":                  {nil, []string{"b"}, dropAfter, nil},
		"a non-member that has gone is not kept":                 {nil, nil, 0, nil},
		"a member that was never seen gets the grace period too": {nil, []string{"d"}, time.Hour, []string{"d"}},
		"a standby that is ahead of the primary has diverged":    {[]cluster.Downstream{streams("b", here+1)}, nil, 0, nil},
		"a diverged member is dropped":                           {[]cluster.Downstream{streams("b", here+1)}, []string{"b"}, dropAfter, nil},
		"sorted":                                                 {[]cluster.Downstream{streams("c", here), streams("b", here)}, nil, 0, []string{"b", "c"}},
	} {
		t.Run(name, func(t *testing.T) {
			r := lastConnected{}
			r.update(began, cluster.Database{Position: wal.Position{Timeline: 1, LSN: here}, Standbys: []cluster.Downstream{streams("b", here), streams("c", here)}}, nil, dropAfter)
			got := r.update(began.Add(c.after), cluster.Database{Position: wal.Position{Timeline: 1, LSN: here}, Standbys: c.standbys}, c.members, dropAfter)
			if !slices.Equal(got, c.want) {
				t.Errorf("got %v, want %v", got, c.want)
			}
		})
	}
}

// A zero must not reach KeepChanges, which would then alter tables while clients use them.
func TestFlushedByAll(t *testing.T) {
	db := cluster.Database{Position: wal.Position{LSN: 900},
		Standbys: []cluster.Downstream{{Name: "b", Flushed: 700}, {Name: "c", Flushed: 800}, {Name: "new"}}}
	for other, want := range map[string]wal.LSN{"b": 700, "new": 0, "missing": 0} {
		if got, known := flushedByAll(db, []string{"c", other}); got != want || known != (want > 0) {
			t.Errorf("with %s: got %v, %v", other, got, known)
		}
	}
}

func TestCaughtUp(t *testing.T) {
	want := cluster.Quorum{Members: []string{"b", "c"}, K: 1}
	at := func(lsn wal.LSN, q cluster.Quorum, standbys ...cluster.Downstream) cluster.Database {
		return cluster.Database{Position: wal.Position{Timeline: 1, LSN: lsn}, InEffect: q, Standbys: standbys}
	}
	h := &syncSet{}
	if h.applied.inEffect(at(100, want)).Equal(want) {
		t.Error("a quorum counts as in effect although this node never applied it")
	}
	h.applied = &appliedQuorum{Quorum: want}
	if h.applied.inEffect(at(100, cluster.Quorum{})).Equal(want) {
		t.Error("a quorum counts as in effect before PostgreSQL shows it")
	}
	if h.caughtUp(at(200, want, cluster.Downstream{Name: "b", Flushed: 199}, cluster.Downstream{Name: "d", Flushed: 200})) {
		t.Error("caught up, although only a non-member has flushed the earlier WAL")
	}
	if h.caughtUp(at(900, want, cluster.Downstream{Name: "b", Flushed: 199})) {
		t.Error("caught up, although no member has flushed the earlier WAL")
	}
	if !h.caughtUp(at(900, want, cluster.Downstream{Name: "b", Flushed: 200})) {
		t.Error("not caught up, although b has flushed all WAL from before the quorum")
	}
	two := cluster.Quorum{Members: []string{"b", "c"}, K: 2}
	h.applied = &appliedQuorum{Quorum: two}
	if h.caughtUp(at(200, two, cluster.Downstream{Name: "b", Flushed: 200})) {
		t.Error("caught up, although only one of two members has flushed")
	}
}

// A standby with a full disk reconnects all the time, and reports its old position or none.
func TestReconnectingIsNoProgress(t *testing.T) {
	f, began := lastFlushed{}, time.Now()
	for second, c := range []struct {
		flushed wal.LSN
		want    time.Duration
	}{{100, 0}, {0, time.Second}, {100, 2 * time.Second}, {0, 3 * time.Second}, {150, 0}, {200, 0}, {200, 0}} {
		db := cluster.Database{Position: wal.Position{Timeline: 1, LSN: 200}, Standbys: []cluster.Downstream{{Name: "b", Flushed: c.flushed}}}
		if got := f.stalledFor(began.Add(time.Duration(second)*time.Second), db)["b"]; got != c.want {
			t.Errorf("after %d s at %s: stalled for %s, want %s", second, c.flushed, got, c.want)
		}
	}
}

// The driver may not look for a long time, and then meet the first commit since its last look.
func TestTimeWithoutALookIsNoStall(t *testing.T) {
	f, began := lastFlushed{}, time.Now()
	for _, c := range []struct {
		after time.Duration
		end   wal.LSN
		want  time.Duration
	}{{0, 100, 0}, {time.Minute, 200, 0}, {2 * time.Minute, 200, time.Minute}} {
		db := cluster.Database{Position: wal.Position{Timeline: 1, LSN: c.end}, Standbys: []cluster.Downstream{{Name: "b", Flushed: 100}}}
		if got := f.stalledFor(began.Add(c.after), db)["b"]; got != c.want {
			t.Errorf("after %s: stalled for %s, want %s", c.after, got, c.want)
		}
	}
}

// A standby with a full disk may be between two connections at every look, for a long time.
func TestTimeWithoutAConnectionIsAStall(t *testing.T) {
	f, began := lastFlushed{}, time.Now()
	b := []cluster.Downstream{{Name: "b", Flushed: 100}}
	f.stalledFor(began, cluster.Database{Position: wal.Position{LSN: 100}, Standbys: b})
	f.stalledFor(began.Add(time.Second), cluster.Database{Position: wal.Position{LSN: 200}})
	if got := f.stalledFor(began.Add(time.Second+time.Minute), cluster.Database{Position: wal.Position{LSN: 200}, Standbys: b})["b"]; got != time.Minute {
		t.Errorf("stalled for %s, want a minute", got)
	}
}

// An unreadable state file is not mistaken for that of a new node.
func TestNewRefusesABrokenState(t *testing.T) {
	file := filepath.Join(t.TempDir(), "state.json")
	o := Options{Node: "a", StateFile: file, Log: slog.New(slog.DiscardHandler)}
	h, err := New(o)
	if err != nil || h.state.get().State != cluster.Joining {
		t.Fatalf("a new node: %v, %v", h, err)
	}
	write(t, file, `{"state": "act`)
	if _, err := New(o); err == nil {
		t.Error("New accepted a truncated state file")
	}
	write(t, file, `{"state": "standby", "promise": 9}`)
	h, err = New(o)
	if err != nil || h.state.get().Promise != 9 || h.state.get().State != cluster.Standby {
		t.Errorf("%+v, %v", h.state.get(), err)
	}
}

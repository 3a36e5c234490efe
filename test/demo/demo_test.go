package demo

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/history"
	"github.com/understudy-ha/understudy/drill/probe"
	"github.com/understudy-ha/understudy/example/notes/app"
	"github.com/understudy-ha/understudy/pgrepl/pgtest"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Main(m)) }

func intact(nodes ...string) (found []probe.Finding) {
	for _, n := range nodes {
		found = append(found, probe.Finding{Node: n, Rows: 3})
	}
	return found
}

func TestVerdict(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*summary)
		lost   bool   // wraps ErrLost
		want   string // part of the error; empty: none
	}{
		"nothing is lost":            {func(*summary) {}, false, ""},
		"a row is lost on a standby": {func(s *summary) { s.found[2].Lost = []int64{7} }, true, "on c, 1 rows are lost"},
		"a row is duplicated":        {func(s *summary) { s.found[0].Duplicated = []int64{7} }, true, "1 are duplicated"},
		"a row that was refused":     {func(s *summary) { s.found[0].Unexpected = []int64{7} }, true, "1 are unexpected"},
		"a node was not checked":     {func(s *summary) { s.found = s.found[:2] }, false, "on 2 of 3 nodes only"},
		"the note is gone":           {func(s *summary) { s.noteErr = errors.New("note 1 is not there") }, true, "note 1 is not there"},
	} {
		s := summary{found: intact("a", "b", "c")}
		c.change(&s)
		err := s.verdict(3)
		if (err == nil) != (c.want == "") || errors.Is(err, ErrLost) != c.lost || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestLossIsNotATimeout(t *testing.T) {
	s := summary{found: intact("a"), noteErr: context.DeadlineExceeded}
	if err := s.verdict(1); errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a lost note must not exit like a timeout: %v", err)
	}
}

func TestPrintSummary(t *testing.T) {
	j := probe.Journal{Acks: make([]probe.Ack, 1200), Indeterminate: []int64{5, 6}}
	s := summary{journal: j, found: intact("a", "b"), longest: 480 * time.Millisecond, took: 41 * time.Second}
	s.found[0].Committed = 1
	for want, change := range map[string]func(){
		"1200 acknowledged, 2 indeterminate (1 of them committed), 0 lost": func() {},
		"480 ms at the longest":                      func() {},
		"the note and its attachment are on every":   func() {},
		"row by row on a, b, after all":              func() {},
		"2 LOST":                                     func() { s.found[0].Lost, s.found[1].Lost = []int64{3, 4}, []int64{4} },
		"note 1 is not there":                        func() { s.noteErr = errors.New("note 1 is not there") },
		"row by row on no node, after all of them h": func() { s.found = nil },
	} {
		kept := s
		kept.found = append([]probe.Finding(nil), s.found...)
		change()
		var b strings.Builder
		s.print(&b, style{})
		if !strings.Contains(b.String(), want) {
			t.Errorf("%q is missing in\n%s", want, b.String())
		}
		s = kept
	}
}

func TestProgressOmitsCommandOutput(t *testing.T) {
	var b strings.Builder
	s := &progressFilter{to: &b}
	for _, line := range []string{"[  0.1s] nodes are up\n", "[  0.2s] node1 | ok  start Consul (0.1 s)\n"} {
		if n, err := s.Write([]byte(line)); n != len(line) || err != nil {
			t.Errorf("wrote %d of %d: %v", n, len(line), err)
		}
	}
	if b.String() != "[  0.1s] nodes are up\n" {
		t.Errorf("%q", b.String())
	}
}

// startApplication runs the example application on its own database.
func startApplication(t *testing.T) (url, files string) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	pg := pgtest.New(t, "127.10.8.1")
	pg.Start(t)
	files = t.TempDir()
	store, err := app.Open(ctx, pg.DSN(), files)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(store.Close)
	if err := store.Create(ctx); err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(app.Handler(store, slog.New(slog.DiscardHandler)))
	t.Cleanup(server.Close)
	return server.URL, files
}

func TestNotes(t *testing.T) {
	url, files := startApplication(t)
	ctx, n := context.Background(), newNotes()
	id, err := n.add(ctx, url, noteText, "shopping.txt", attachment)
	if err != nil {
		t.Fatal(err)
	}
	if err := n.check(ctx, url, id, noteText, attachment); err != nil {
		t.Errorf("checking an intact note: %v", err)
	}
	for what, err := range map[string]error{
		"note 9 is not among":    n.check(ctx, url, 9, noteText, attachment),
		"is not among":           n.check(ctx, url, id, "Forget the milk.", attachment),
		"bytes that differ from": n.check(ctx, url, id, noteText, attachment[1:]),
	} {
		if err == nil || !strings.Contains(err.Error(), what) {
			t.Errorf("want an error with %q, got %v", what, err)
		}
	}
	kept, err := filepath.Glob(filepath.Join(files, "*.txt"))
	if err != nil || len(kept) != 1 {
		t.Fatalf("%q, %v", kept, err)
	}
	if err := os.Remove(kept[0]); err != nil {
		t.Fatal(err)
	}
	if err := n.check(ctx, url, id, noteText, attachment); err == nil || !strings.Contains(err.Error(), "503") {
		t.Errorf("a missing attachment: got %v, want 503", err)
	}
}

func TestAddNoteFails(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	defer server.Close()
	if _, err := newNotes().add(context.Background(), server.URL, noteText, "a.txt", nil); err == nil || !strings.Contains(err.Error(), "404") {
		t.Errorf("got %v", err)
	}
}

func TestStyle(t *testing.T) {
	if got := (style{colour: true}).good("well"); got != "\033[32mwell\033[0m" {
		t.Errorf("got %q, want green text", got)
	}
	if styleFor(&strings.Builder{}) != (style{}) {
		t.Error("a writer that is not a terminal gets colours")
	}
}

func TestExplain(t *testing.T) {
	at := func(ms int) time.Time { return time.UnixMilli(int64(1e12 + ms)) }
	change := func(epoch cluster.Epoch, ms int) history.Change {
		return history.Change{Epoch: epoch, From: "a", Winner: "b", Steps: []history.Step{{Name: history.Writable, At: at(ms)}}}
	}
	fault := injection{active: "a", epoch: 1, at: at(0), end: at(1000)}
	earlier, own, next := change(1, -500), change(2, 300), change(3, 1300)
	ended := probe.Gap{From: at(0), To: at(400), After: "b"}
	for _, c := range []struct {
		changes      []history.Change
		gap          probe.Gap
		want, unwant string
	}{
		{[]history.Change{earlier, own, next}, ended, "400 ms without an acknowledged write", "unexpected"},
		{[]history.Change{own, change(3, 800)}, ended, "An unexpected election followed: epoch 3", "still"},
		{[]history.Change{own}, probe.Gap{From: at(0), To: at(12000)}, "write after 12.0 s", "first write"},
		{[]history.Change{earlier, next}, ended, "has not changed", "epoch"},
	} {
		if got := fault.explain(c.changes, c.gap); !strings.Contains(got, c.want) || strings.Contains(got, c.unwant) {
			t.Errorf("want %q and no %q in:\n%s", c.want, c.unwant, got)
		}
	}
}

package handlerrunner

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// fakeJournal passes a host's events to the world.
type fakeJournal struct{ h *host }

// hiddenEvents are the events that the transcript already shows in other words.
var hiddenEvents = []string{cluster.EventElected, cluster.EventLost, cluster.EventFollowing, cluster.EventVerdict}

var _ Journal = (*fakeJournal)(nil)

var changing = regexp.MustCompile(`[0-9A-F]+/[0-9A-F]+`)
var bytesOf = regexp.MustCompile(`\d+ bytes`)
var commitsSince = regexp.MustCompile(`commits since 2000-01-01 [0-9:.]+`)

// scrub replaces what depends on the order of timers that expire at the same instant.
func scrub(s string) string {
	s = commitsSince.ReplaceAllString(s, "commits since TIME")
	return bytesOf.ReplaceAllString(changing.ReplaceAllString(s, "LSN"), "N bytes")
}

// Write records an event, and adds it to the transcript unless it is hidden.
func (j *fakeJournal) Write(kind string, epoch cluster.Epoch, message string, data any) {
	w := j.h.w
	w.mu.Lock()
	defer w.mu.Unlock()
	if kind == j.h.hangAt {
		w.mu.Unlock()
		<-w.ctx.Done()
		w.mu.Lock()
		return
	}
	if j.h.dead {
		return
	}
	e := cluster.Event{ID: fmt.Sprintf("%06d", len(w.events)), At: time.Now(), Node: j.h.name, Epoch: epoch, Kind: kind, Message: message}
	e.Data, _ = json.Marshal(data) // what cannot be encoded fails the test that reads it
	w.events = append(w.events, e)
	if !slices.Contains(hiddenEvents, kind) || w.sim != nil {
		w.note(j.h.name, "%s", strings.TrimPrefix(message, j.h.name+" "))
	}
	w.check()
	if kind == j.h.isolateAt {
		j.h.isolated, j.h.isolateAt = true, ""
	}
	if kind == j.h.dieAt {
		w.note(j.h.name, "loses power")
		j.h.cutPower()
	}
}

// lockedLog is the world's log, shown when a scenario fails.
type lockedLog struct{ w *world }

var logMu sync.Mutex

func (s *lockedLog) Write(b []byte) (int, error) {
	logMu.Lock()
	defer logMu.Unlock()
	return s.w.log.Write(b)
}

// transcript returns the transcript since the last call: what happened to the cluster, then on each
// node, then a summary.
func (w *world) transcript() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.checkData()
	var out strings.Builder
	for _, who := range append([]string{""}, w.sorted()...) {
		last := ""
		for _, n := range w.notes {
			line := strings.TrimSpace(who + " " + scrub(n.text))
			if n.node == who && line != last {
				fmt.Fprintln(&out, line)
				last = line
			}
		}
	}
	w.notes = nil
	fmt.Fprintln(&out, "=> "+w.summary())
	return out.String()
}

// summary returns a one-line summary of the cluster.
func (w *world) summary() string {
	var parts []string
	for _, name := range w.sorted() {
		h := w.hosts[name]
		state := "no handler"
		switch {
		case h.dead:
			parts = append(parts, name+" dead")
			continue
		case h.frozen():
			state = "frozen"
		case h.handler != nil:
			d := h.handler.state.get()
			state = string(d.State)
		}
		switch s := h.pg.source(); {
		case !h.kind.HasDatabase():
		case !h.pg.running:
			state += " (stopped)"
		case h.pg.primary && h.pg.allowsClients:
			state += " (open)"
		case h.pg.primary:
			state += " (primary)"
		case s != nil && !h.pg.allowsClients:
			state += " (from " + s.h.name + ", closed)"
		case s != nil:
			state += " (from " + s.h.name + ")"
		default:
			state += " (alone)"
		}
		parts = append(parts, name+" "+state)
	}
	var writers []string
	for _, name := range slices.Sorted(maps.Keys(w.ackedBy)) {
		if time.Since(w.ackedBy[name]) < 200*time.Millisecond {
			writers = append(writers, name)
		}
	}
	writes := "no writes"
	if len(writers) > 0 {
		writes = "writes on " + strings.Join(writers, ", ")
	}
	return fmt.Sprintf("%s; epoch %d; %s", strings.Join(parts, ", "), w.reg.view.Elected.Epoch, writes)
}

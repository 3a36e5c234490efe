package registry

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

// Events stores the cluster's history.
type Events struct{ *conn }

// Event is an entry in the cluster's history.
type Event = cluster.Event

const (
	prefixEvents = "understudy-events/"

	// MaxEvents is how many of the newest events are kept.
	MaxEvents = 500
)

// EventID returns a unique event ID that sorts by time.
func EventID(at time.Time) string {
	var salt [4]byte
	_, _ = rand.Read(salt[:]) // never fails
	return fmt.Sprintf("%016x-%s", at.UnixNano(), hex.EncodeToString(salt[:]))
}

// Append stores an event and deletes the oldest ones beyond MaxEvents. It fills in At and ID
// if they are empty. After an error, retry with the returned event: no ID is stored twice.
func (c *Events) Append(ctx context.Context, e Event) (Event, error) {
	if e.At.IsZero() {
		e.At = time.Now().UTC()
	}
	if e.ID == "" {
		e.ID = EventID(e.At)
	}
	if _, err := c.cas(ctx, prefixEvents+e.ID, encode(e), 0); err != nil {
		return e, err
	}
	return e, c.trimEvents(ctx)
}

// trimEvents deletes the oldest events beyond MaxEvents.
func (c *Events) trimEvents(ctx context.Context) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	keys, _, err := c.api.KV().Keys(prefixEvents, "", consistent(ctx))
	if err != nil {
		return failed("list events", err)
	}
	slices.Sort(keys)
	for len(keys) > MaxEvents {
		var ops []*api.KVTxnOp
		for _, key := range keys[:min(len(keys)-MaxEvents, 64)] {
			ops = append(ops, &api.KVTxnOp{Verb: api.KVDelete, Key: key})
		}
		if _, err := c.transact(ctx, "delete old events", ops...); err != nil {
			return err
		}
		keys = keys[len(ops):]
	}
	return nil
}

// List returns the events from since on, oldest first.
func (c *Events) List(ctx context.Context, since time.Time) ([]Event, error) {
	pairs, err := c.list(ctx, prefixEvents)
	if err != nil {
		return nil, err
	}
	return parseEvents(pairs, since, nil), nil
}

// parseEvents skips events that are older than since or in seen. It also skips malformed ones,
// because one bad entry must not hide the history.
func parseEvents(pairs api.KVPairs, since time.Time, seen map[string]bool) []Event {
	var events []Event
	for _, p := range pairs {
		var e Event
		if seen[p.Key] || decode(p, &e) != nil || e.At.Before(since) {
			continue
		}
		events = append(events, e)
	}
	slices.SortStableFunc(events, func(a, b Event) int { return strings.Compare(a.ID, b.ID) })
	return events
}

// Watch calls f once for each event from since on, oldest first, and then for each new one.
// It retries while Consul is unreachable. It returns the context's error when ctx ends.
func (c *Events) Watch(ctx context.Context, since time.Time, f func(Event)) error {
	seen := map[string]bool{}
	pause := newBackOff()
	var index uint64
	for ctx.Err() == nil {
		pairs, got, err := c.pollEvents(ctx, index)
		if err != nil {
			index = 0
			_ = wait.Sleep(ctx, pause.NextBackOff())
			continue
		}
		pause.Reset()
		index = nextIndex(index, got)
		events := parseEvents(pairs, since, seen)
		seen = map[string]bool{}
		for _, p := range pairs {
			seen[p.Key] = true
		}
		for _, e := range events {
			f(e)
		}
	}
	return ctx.Err()
}

func (c *Events) pollEvents(ctx context.Context, index uint64) (api.KVPairs, uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, pollLimit(index, c.timeout))
	defer cancel()
	q := consistent(ctx)
	q.WaitIndex, q.WaitTime = index, pollWait
	pairs, meta, err := c.api.KV().List(prefixEvents, q)
	if err != nil {
		return nil, 0, failed("read events", err)
	}
	return pairs, meta.LastIndex, nil
}

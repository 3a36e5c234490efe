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
	"github.com/understudy-ha/understudy/internal/logs"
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

	// maxMessage and maxData keep an event below Consul's limit of 512 KiB. JSON can make the message
	// six times as long.
	maxMessage = 16 << 10
	maxData    = 384 << 10
)

// EventID returns a unique event ID that sorts by time.
func EventID(at time.Time) string {
	var salt [4]byte
	_, _ = rand.Read(salt[:]) // never fails
	return fmt.Sprintf("%016x-%s", at.UnixNano(), hex.EncodeToString(salt[:]))
}

// Append is Put followed by Trim.
func (c *Events) Append(ctx context.Context, e Event) (Event, error) {
	e, err := c.Put(ctx, e)
	if err != nil {
		return e, err
	}
	return e, c.Trim(ctx)
}

// Put stores an event. It fills in At and ID if they are empty. It cuts a long message, and leaves
// out long data. After an error, retry with the returned event: no ID is stored twice.
func (c *Events) Put(ctx context.Context, e Event) (Event, error) {
	if e.At.IsZero() {
		e.At = time.Now().UTC()
	}
	if e.ID == "" {
		e.ID = EventID(e.At)
	}
	stored := e
	stored.Message = logs.Cut(e.Message, maxMessage)
	if len(e.Data) > maxData {
		stored.Data = nil
	}
	_, err := c.cas(ctx, prefixEvents+e.ID, encode(stored), 0)
	return e, err
}

// Trim deletes the oldest events beyond MaxEvents.
func (c *Events) Trim(ctx context.Context) error {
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
		if err := c.transact(ctx, "delete old events", ops...); err != nil {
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
	return parseEvents(pairs, since), nil
}

// parseEvents skips events that are older than since. It also skips malformed ones, because one bad
// entry must not hide the history.
func parseEvents(pairs api.KVPairs, since time.Time) []Event {
	var events []Event
	for _, p := range pairs {
		var e Event
		if decode(p, &e) == nil && !e.At.Before(since) {
			events = append(events, e)
		}
	}
	slices.SortStableFunc(events, func(a, b Event) int { return strings.Compare(a.ID, b.ID) })
	return events
}

// Watch calls f with the events from since on, oldest first, and then with each batch of new ones.
// It retries while Consul is unreachable. It returns the context's error when ctx ends.
func (c *Events) Watch(ctx context.Context, since time.Time, f func([]Event)) error {
	var seen []string
	pause := newBackOff()
	var index uint64
	for ctx.Err() == nil {
		keys, got, err := c.pollKeys(ctx, index)
		var pairs api.KVPairs
		if err == nil {
			pairs, err = c.fetch(ctx, slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
				_, known := slices.BinarySearch(seen, key)
				return known
			}))
		}
		if err != nil {
			index = 0
			_ = wait.Sleep(ctx, pause.NextBackOff())
			continue
		}
		pause.Reset()
		index, seen = nextIndex(index, got), keys
		if events := parseEvents(pairs, since); len(events) > 0 {
			f(events)
		}
	}
	return ctx.Err()
}

// pollKeys waits for a change and returns the sorted keys. It leaves out the values, because every
// node watches, and most events come during a failover.
func (c *Events) pollKeys(ctx context.Context, index uint64) ([]string, uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, pollLimit(index, c.timeout))
	defer cancel()
	q := consistent(ctx)
	q.WaitIndex, q.WaitTime = index, pollWait
	keys, meta, err := c.api.KV().Keys(prefixEvents, "", q)
	if err != nil {
		return nil, 0, failed("read events", err)
	}
	slices.Sort(keys)
	return keys, meta.LastIndex, nil
}

// fetch reads sorted keys in one request. Events of the same moment share a long prefix.
func (c *Events) fetch(ctx context.Context, keys []string) (api.KVPairs, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	shared := keys[0]
	for !strings.HasPrefix(keys[len(keys)-1], shared) {
		shared = shared[:len(shared)-1]
	}
	pairs, err := c.list(ctx, shared)
	return slices.DeleteFunc(pairs, func(p *api.KVPair) bool {
		_, wanted := slices.BinarySearch(keys, p.Key)
		return !wanted
	}), err
}

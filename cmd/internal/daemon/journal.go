package daemon

import (
	"context"
	"encoding/json"
	"log/slog"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/registry"
)

// Journal writes events to Consul in order and in the background, so that urgent work never waits
// for them. Only a manager may write to Consul; the events of other nodes go only to their log.
type Journal struct {
	reg   *registry.Client
	node  cluster.Node
	log   *slog.Logger
	queue chan cluster.Event
}

// queueLength covers the events of a Consul outage. Further events go only to the log.
const queueLength = 256

// NewJournal returns the journal of a node. The caller must run it.
func NewJournal(reg *registry.Client, node cluster.Node, log *slog.Logger) *Journal {
	return &Journal{reg, node, log, make(chan cluster.Event, queueLength)}
}

// Write queues an event with the current time.
func (j *Journal) Write(kind string, epoch cluster.Epoch, message string, data any) {
	e := cluster.Event{At: time.Now(), Node: j.node.Name, Epoch: epoch, Kind: kind, Message: message}
	if data != nil {
		text, err := json.Marshal(data)
		if err != nil {
			j.log.Error("cannot encode event", "kind", kind, "error", err)
		}
		e.Data = text
	}
	j.log.Info(message, "event", kind, "epoch", epoch)
	if j.node.Kind != cluster.Manager {
		return
	}
	select {
	case j.queue <- e:
	default:
		j.log.Warn("event dropped: cannot write to Consul", "kind", kind)
	}
}

const (
	retryEvent = time.Second
	// trimAfter keeps the deletion of old events out of a failover, which writes many new ones.
	trimAfter = 3 * time.Second
)

// Run writes the queued events until ctx ends.
func (j *Journal) Run(ctx context.Context) error {
	var trim <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			return nil
		case e := <-j.queue:
			_ = wait.Retry(ctx, retryEvent, func() error { // fails only when ctx ends
				var err error
				e, err = j.reg.Events.Put(ctx, e)
				return err
			})
			if trim == nil {
				trim = time.After(trimAfter)
			}
		case <-trim:
			trim = nil
			if err := j.reg.Events.Trim(ctx); err != nil { // the next event brings another try
				j.log.Debug("old events not deleted", "error", err)
			}
		}
	}
}

package main

import (
	"context"
	"os"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/connectivity"
	"github.com/understudy-ha/understudy/handlerrunner"
	"github.com/understudy-ha/understudy/internal/wait"
)

// verdictEvery is how often consul-watcher's verdict is polled, in addition to the driver's own
// rounds.
const verdictEvery = 250 * time.Millisecond

// noticeVerdicts calls changed whenever consul-watcher's verdict changes, until ctx ends. If this
// node is cut off, it also restarts the watch of Consul.
func (a *adapters) noticeVerdicts(ctx context.Context, changed func()) error {
	tick := time.NewTicker(verdictEvery)
	defer tick.Stop()
	file := a.host.Layout.Verdict()
	before := cluster.VerdictUnknown
	var seen os.FileInfo
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		now, err := os.Stat(file)
		if err != nil || seen != nil && os.SameFile(seen, now) && seen.ModTime().Equal(now.ModTime()) {
			continue
		}
		seen = now
		v := a.host.Verdict().Verdict
		if v == before {
			continue
		}
		if v.IsCutOff() {
			wait.Wake(a.cutOff)
		}
		before = v
		changed()
	}
}

// caughtUpEvery is how often a node that has not caught up since its boot checks that again.
const caughtUpEvery = 100 * time.Millisecond

// endBootWait tells consul-watcher when this node has caught up, and then returns.
func (a *adapters) endBootWait(ctx context.Context, h *handlerrunner.Handler) error {
	file := a.host.Layout.BootWaitOver()
	for failed := false; wait.Sleep(ctx, caughtUpEvery) == nil; {
		if !connectivity.HasCaughtUp(h.Summary(), h.View().Sync) {
			continue
		}
		err := os.WriteFile(file, nil, 0o600)
		if _, statErr := os.Stat(file); statErr == nil { // root may own it
			break
		}
		if !failed {
			a.host.Log.Error("cannot end the wait after the boot; this node will not serve a minority", "error", err)
		}
		failed = true
	}
	return nil
}

// rewatch watches Consul until ctx ends. When this node is cut off, earlier reads may be stale, so
// it calls lost and restarts the watch. The watch alone would take many seconds to notice, because
// Consul blocks a request while it has no leader.
func rewatch(ctx context.Context, cutOff <-chan struct{}, watch func(context.Context) error, lost func()) error {
	for {
		attempt, end := context.WithCancel(ctx)
		watching := make(chan error, 1)
		go func() { watching <- watch(attempt) }()
		select {
		case err := <-watching:
			end()
			return err
		case <-cutOff:
			end()
			<-watching
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		lost()
	}
}

package checkrunner

import (
	"context"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// storage returns the check that the database's disk is writable. The write runs in its own
// goroutine, because on a hung disk it neither returns nor can be canceled.
func (r *checkRunner) storage() measurement {
	type result struct {
		free int64
		err  error
	}
	var pending chan result // nil unless a write is in progress
	var began time.Time
	var full bool
	return func(ctx context.Context) finding {
		if pending == nil {
			pending, began = make(chan result, 1), time.Now()
			go func(done chan<- result) {
				free, err := r.ProbeStorage()
				done <- result{free, err}
			}(pending)
		}
		var f finding
		select {
		case probed := <-pending:
			pending = nil
			if probed.err == nil {
				full = cluster.IsFull(probed.free, full)
			}
			f = judgeStorage(probed.free, full, probed.err)
		case <-ctx.Done():
			f = judgeHanging(time.Since(began), r.ttl(cluster.CheckStorage))
		}
		report := cluster.StorageReport{At: time.Now()}
		if f.health == bad {
			report.Problem = f.text
		}
		if err := r.PublishStorage(report); err != nil {
			r.Logger.Warn("storage report not written", "error", err)
		}
		return f
	}
}

package checkrunner

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// storage returns the check that the database's disk is writable. The write runs in its own
// goroutine, because on a hung disk it neither returns nor can be canceled.
func (r *runner) storage() measurement {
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
				free, err := r.Disk()
				done <- result{free, err}
			}(pending)
		}
		var f finding
		select {
		case l := <-pending:
			pending = nil
			if l.err == nil {
				full = cluster.Full(l.free, full)
			}
			f = judgeStorage(l.free, full, l.err)
		case <-ctx.Done():
			f = judgeHanging(time.Since(began), r.ttl(cluster.CheckStorage))
		}
		report := cluster.StorageReport{At: time.Now()}
		if f.health == bad {
			report.Problem = f.text
		}
		if err := r.Storage(report); err != nil {
			r.Logger.Warn("storage report not written", "error", err)
		}
		return f
	}
}

func judgeStorage(free int64, full bool, err error) finding {
	switch {
	case err != nil:
		return finding{bad, "takes no writes: " + shortError(context.Background(), err)}
	case full:
		return finding{bad, fmt.Sprintf("is full: %d MB are free", free>>20)}
	}
	return finding{good, fmt.Sprintf("takes writes, %d MB are free", free>>20)}
}

// judgeHanging judges a write that has not finished. A busy disk gets one TTL.
func judgeHanging(lasts, ttl time.Duration) finding {
	text := fmt.Sprintf("hangs: a write has not ended for %s", lasts.Round(time.Second))
	if lasts < ttl {
		return finding{transient, text}
	}
	return finding{bad, text}
}

package handlerrunner

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

func TestTasksAreDoneOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		work := task{wake: func() {}}
		var results []error
		failed := errors.New("failed")
		do := func(ctx context.Context) error {
			if err := wait.Sleep(ctx, time.Second); err != nil {
				return err
			}
			return failed
		}
		then := func(err error) { results = append(results, err) }
		work.start(t.Context(), cluster.Promote, do, then)
		work.start(t.Context(), cluster.Rejoin, func(context.Context) error { t.Error("a second task started while the first was running"); return nil }, then)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if len(results) != 1 || results[0] != failed {
			t.Fatalf("got the results %v, want only the first task's error", results)
		}
		work.start(t.Context(), cluster.Promote, func(context.Context) error {
			t.Error("a task started from an observation older than the last task's end")
			return nil
		}, then)
		work.observe()
		work.start(t.Context(), cluster.Rejoin, do, then)
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if len(results) != 2 {
			t.Errorf("no task started after the first had ended: %v", results)
		}
	})
}

func TestCancelWaitsForTheTask(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		work := task{wake: func() {}}
		work.cancel() // nothing is under way
		ended := false
		work.start(t.Context(), cluster.Promote, func(ctx context.Context) error {
			<-ctx.Done()
			time.Sleep(time.Second) // it does not stop at once
			ended = true
			return ctx.Err()
		}, func(error) { t.Error("a cancelled task reported a result") })
		work.cancel()
		if !ended {
			t.Error("cancel did not wait")
		}
		done := false
		work.observe()
		work.start(t.Context(), cluster.Rejoin, func(context.Context) error { return nil }, func(error) { done = true })
		synctest.Wait()
		if !done {
			t.Error("no task started after cancel")
		}
		work.cancel()
	})
}

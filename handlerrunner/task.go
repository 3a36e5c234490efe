package handlerrunner

import (
	"context"
	"runtime/pprof"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// taskLabel distinguishes a task's goroutines from the driver's, in profiles and in the simulator.
const taskLabel = "task"

// task runs one long action at a time. The driver keeps observing meanwhile, and cancels the task
// when the node changes its state.
type task struct {
	wake func() // wakes the driver

	mu        sync.Mutex
	name      cluster.Action // empty: no task runs
	stop      context.CancelFunc
	done      chan struct{}
	ended     int            // how many tasks have ended
	observed  int            // how many had ended when the driver last observed
	notBefore time.Time      // see backOff
	backedOff cluster.Action // the task that set notBefore
}

// observe notes that the driver begins a new observation.
func (t *task) observe() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.observed = t.ended
}

// start runs do in the background. It does nothing if a task is running, or if one has ended since
// observe, because the decision may be out of date then. Unless the task is cancelled, then gets
// its result and the driver wakes up. then may be nil.
func (t *task) start(ctx context.Context, name cluster.Action, do func(context.Context) error, then func(error)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.name != "" || t.ended != t.observed {
		return
	}
	ctx, stop := context.WithCancel(ctx)
	done := make(chan struct{})
	t.name, t.stop, t.done = name, stop, done
	go func() {
		defer close(done)
		var err error
		pprof.Do(ctx, pprof.Labels(taskLabel, string(name)), func(ctx context.Context) { err = do(ctx) })
		report := then != nil && ctx.Err() == nil
		if report {
			then(err)
		}
		stop()
		t.mu.Lock()
		t.name = ""
		t.ended++
		t.mu.Unlock()
		if report {
			t.wake() // only now can the driver start the next task
		}
	}()
}

// startIfDue is start, except that it does nothing during a back-off. A promotion waits only for
// its own: the elected node has lockTimeout to take the lock, even if its clone has just failed.
func (t *task) startIfDue(ctx context.Context, name cluster.Action, do func(context.Context) error, then func(error)) {
	t.mu.Lock()
	due := !time.Now().Before(t.notBefore) || name == cluster.Promote && t.backedOff != name
	t.mu.Unlock()
	if due {
		t.start(ctx, name, do, then)
	}
}

// backOff keeps a failed task from being repeated at once. It wakes the driver after d.
func (t *task) backOff(d time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.notBefore, t.backedOff = time.Now().Add(d), t.name
	time.AfterFunc(d, t.wake)
}

func (t *task) isRunning(name cluster.Action) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.name == name
}

// cancel cancels the running task and waits for its end.
func (t *task) cancel() {
	t.mu.Lock()
	stop, done := t.stop, t.done
	t.mu.Unlock()
	if stop != nil {
		stop()
		<-done
	}
}

// background runs work that outlives the call that starts it. Handler.Run sets ctx, and waits for
// the work before it returns.
type background struct {
	sync.WaitGroup
	ctx context.Context
}

package handlerrunner

import (
	"context"
	"runtime/pprof"
	"sync"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// jobLabel distinguishes a job's goroutines from the driver's, in profiles and in the simulator.
const jobLabel = "job"

// job runs one long action at a time. The driver keeps observing meanwhile, and cancels the job
// when the node changes its state.
type job struct {
	wake func() // wakes the driver

	mu        sync.Mutex
	name      cluster.Action // empty: no job runs
	stop      context.CancelFunc
	done      chan struct{}
	ended     int       // how many jobs have ended
	observed  int       // how many had ended when the driver last observed
	notBefore time.Time // see backOff
}

// observe notes that the driver begins a new observation.
func (j *job) observe() {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.observed = j.ended
}

// start runs do in the background. It does nothing if a job is running, or if one has ended since
// observe, because the decision may be out of date then. Unless the job is cancelled, then gets its
// result and the driver wakes up. then may be nil.
func (j *job) start(ctx context.Context, name cluster.Action, do func(context.Context) error, then func(error)) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.name != "" || j.ended != j.observed {
		return
	}
	ctx, stop := context.WithCancel(ctx)
	done := make(chan struct{})
	j.name, j.stop, j.done = name, stop, done
	go func() {
		defer close(done)
		var err error
		pprof.Do(ctx, pprof.Labels(jobLabel, string(name)), func(ctx context.Context) { err = do(ctx) })
		report := then != nil && ctx.Err() == nil
		if report {
			then(err)
		}
		stop()
		j.mu.Lock()
		j.name = ""
		j.ended++
		j.mu.Unlock()
		if report {
			j.wake() // only now can the driver start the next job
		}
	}()
}

// startIfDue is start, except that it does nothing during a back-off.
func (j *job) startIfDue(ctx context.Context, name cluster.Action, do func(context.Context) error, then func(error)) {
	j.mu.Lock()
	due := !time.Now().Before(j.notBefore)
	j.mu.Unlock()
	if due {
		j.start(ctx, name, do, then)
	}
}

// backOff keeps a failed job from being repeated at once. It wakes the driver after d.
func (j *job) backOff(d time.Duration) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.notBefore = time.Now().Add(d)
	time.AfterFunc(d, j.wake)
}

func (j *job) isRunning(name cluster.Action) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.name == name
}

// cancel cancels the running job and waits for its end.
func (j *job) cancel() {
	j.mu.Lock()
	stop, done := j.stop, j.done
	j.mu.Unlock()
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

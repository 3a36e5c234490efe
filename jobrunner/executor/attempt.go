package executor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node/config"
)

const (
	// stopTimeout is the time between SIGTERM and SIGKILL, if the lease lasts that long.
	stopTimeout = 10 * time.Second
	// pipeTimeout is how long a command's children may keep its output open after it has exited.
	pipeTimeout = time.Second
	maxChunk    = 1 << 20 // must fit into maxAttemptAnswer in api
)

// attempt is one command and its children.
type attempt struct {
	forget *time.Timer
	done   chan struct{}
	result jobs.Result // set before done is closed

	mu      sync.Mutex // never held during I/O that could delay a kill
	pid     int        // 0 unless the process runs
	cgroup  cgroup
	until   time.Time
	expiry  *time.Timer
	stopped jobs.Result // why it was told to stop
	output  jobs.Chunk  // what the database does not have yet

	reading  sync.Mutex
	dir      string // of the progress, while it exists
	progress jobs.Progress
	warned   bool // that the progress is not saved
}

func (a *attempt) hasEnded() bool {
	select {
	case <-a.done:
		return true
	default:
		return false
	}
}

func (a *attempt) run(e *Executor, o jobs.Order) jobs.Result {
	job, err := e.declared(o.Name)
	if err != nil { // the fault is in this node's understudy.yaml, so the job can wait
		return jobs.Result{Outcome: jobs.NotStarted, Detail: err.Error()}
	}
	env, err := job.Arguments(o.Start.Parameters)
	if err != nil {
		return jobs.Result{Outcome: jobs.Refused, Detail: err.Error()}
	}
	defer e.count(job.Name, -1)
	if e.count(job.Name, +1) > job.Concurrency {
		return jobs.Result{Outcome: jobs.NotStarted, Detail: "earlier attempts still use up the job's concurrency"}
	}
	env = append(env, "JOB_NAME="+job.Name, fmt.Sprint("JOB_ID=", o.Start.ID), fmt.Sprint("JOB_ATTEMPT=", o.Start.Number),
		fmt.Sprint("JOB_FENCING_TOKEN=", o.Token))
	if job.Resumable {
		dir, err := writeProgress(e.dir, o.Start.Progress)
		defer os.RemoveAll(dir)
		if errors.Is(err, syscall.ENOSPC) { // the fault is this node's, so the job can wait
			return jobs.Result{Outcome: jobs.NotStarted, Detail: "restore its progress: " + err.Error()}
		}
		if err != nil {
			return jobs.Result{Outcome: jobs.Failure, Detail: "restore its progress: " + err.Error()}
		}
		a.watchProgress(dir)
		defer a.watchProgress("")
		env = append(env, "JOB_PROGRESS_DIR="+dir)
	}
	timeout := time.AfterFunc(job.Timeout, func() {
		a.stop(jobs.Result{Outcome: jobs.Failure, Detail: fmt.Sprintf("its timeout of %s has passed", job.Timeout)}, stopTimeout)
	})
	defer timeout.Stop()
	return a.execute(job, env, e.cgroup)
}

func (a *attempt) execute(job config.Job, env []string, parent string) jobs.Result {
	runtime.LockOSThread() // the kernel sends the parent-death signal when the starting thread exits
	defer runtime.UnlockOSThread()
	cmd := exec.Command(job.Command[0], job.Command[1:]...)
	for _, name := range []string{"PATH", "HOME", "USER", "LOGNAME", "LANG"} {
		env = append(env, name+"="+os.Getenv(name))
	}
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr, cmd.WaitDelay = job.Directory, env, a, a, pipeTimeout
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}

	group, err := startIn(parent, cmd)
	defer group.remove()
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) { // the fault is this node's, so the job can wait
		return jobs.Result{Outcome: jobs.NotStarted, Detail: fmt.Sprintf("in the directory %s: %v", job.Directory, err)}
	}
	if err != nil {
		return jobs.Result{Outcome: jobs.Failure, Detail: err.Error()}
	}
	a.mu.Lock()
	a.pid, a.cgroup = cmd.Process.Pid, group
	if a.stopped.Outcome != "" { // while it started
		a.signal(syscall.SIGKILL)
	}
	a.mu.Unlock()
	err = cmd.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.signal(syscall.SIGKILL) // its children, if any are left
	a.pid = 0
	switch {
	case a.stopped.Outcome != "": // a job that saves its progress on SIGTERM may well exit with 0
		return a.stopped
	case err != nil && !errors.Is(err, exec.ErrWaitDelay):
		return jobs.Result{Outcome: jobs.Failure, Detail: err.Error()}
	}
	return jobs.Result{Outcome: jobs.Success}
}

// signal sends a signal to the process group. The caller holds mu.
func (a *attempt) signal(s syscall.Signal) {
	if a.pid == 0 {
		return
	}
	_ = syscall.Kill(-a.pid, s) // it may have ended
	if s == syscall.SIGKILL {
		a.cgroup.kill()
	}
}

// extend moves the end of the lease, but never back.
func (a *attempt) extend(until time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !until.After(a.until) || a.expiry != nil && !a.expiry.Stop() {
		return
	}
	a.until = until
	a.expiry = time.AfterFunc(time.Until(until), func() {
		a.stop(jobs.Result{Outcome: jobs.Interrupted, Detail: "its lease has ended"}, 0)
	})
}

// stop sends SIGTERM, and SIGKILL after a while. The first reason counts.
func (a *attempt) stop(why jobs.Result, killAfter time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	first := a.stopped.Outcome == ""
	a.stopped = cmp.Or(a.stopped, why)
	if killAfter == 0 {
		a.signal(syscall.SIGKILL)
	} else if first {
		a.signal(syscall.SIGTERM)
		time.AfterFunc(killAfter, func() { a.stop(why, 0) })
	}
}

// Write keeps the end of the output. It never makes the job wait.
func (a *attempt) Write(p []byte) (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.output.Data = append(a.output.Data, p...)
	a.drop(a.output.End() - jobs.MaxOutput)
	return len(p), nil
}

// drop forgets the output before an offset. The caller holds mu.
func (a *attempt) drop(offset int64) {
	if n := min(offset, a.output.End()) - a.output.Offset; n > 0 {
		a.output.Offset, a.output.Data = a.output.Offset+n, a.output.Data[n:]
	}
}

// follow waits until there is something that the database lacks.
func (a *attempt) follow(ctx context.Context, have jobs.Follow) (r jobs.Reply) {
	for began := time.Now(); wait.SleepOrWake(ctx, followEvery, a.done) == nil; {
		r = a.reply(have)
		if len(r.Output.Data) > 0 || r.Progress != nil || r.Result.Outcome != "" || time.Since(began) > followFor {
			break
		}
	}
	return r
}

func (a *attempt) reply(have jobs.Follow) (r jobs.Reply) {
	if a.hasEnded() { // first, so that the output and the progress are complete
		r.Result = a.result
	}
	a.reading.Lock()
	a.readProgress()
	if a.progress != nil && a.progress.Checksum() != have.Progress {
		r.Progress = a.progress
	}
	a.reading.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.drop(have.Offset)
	r.Output = a.output
	if len(r.Output.Data) > maxChunk {
		r.Output.Data, r.Result = r.Output.Data[:maxChunk], jobs.Result{}
	}
	return r
}

// watchProgress sets the progress directory, after a last look at the former one.
func (a *attempt) watchProgress(dir string) {
	a.reading.Lock()
	defer a.reading.Unlock()
	a.readProgress()
	a.dir = dir
}

// readProgress keeps the former progress if the directory cannot be read. The caller holds reading.
func (a *attempt) readProgress() {
	if a.dir == "" {
		return
	}
	switch p, err := readProgress(a.dir); {
	case err == nil:
		a.progress = p
	case !errors.Is(err, fs.ErrNotExist) && !a.warned: // the job may just have renamed a file
		a.warned = true
		fmt.Fprintf(a, "understudy: the progress is not saved: %v\n", err)
	}
}

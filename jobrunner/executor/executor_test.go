package executor

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/understudy-ha/understudy/cluster/jobs"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/node/deadman"
)

func start(t *testing.T, script string, lease time.Duration, progress jobs.Progress) (*Executor, jobs.Order) {
	declared := config.Jobs{{Name: "job", Command: []string{"/bin/sh", "-c", script}, Timeout: time.Hour, Concurrency: 1, Resumable: true}}
	e := New(declared.Find, t.TempDir(), "")
	t.Cleanup(e.Close)
	until, err := deadman.ToBootTime(time.Now().Add(lease))
	if err != nil {
		t.Fatal(err)
	}
	return e, jobs.Order{Name: "job", Token: 1, Until: until, Start: &jobs.Start{Progress: progress}, Follow: &jobs.Follow{}}
}

// finish repeats an order until the attempt has ended.
func finish(t *testing.T, e *Executor, o jobs.Order) (r jobs.Reply, output string) {
	for r.Result.Outcome == "" {
		var err error
		if r, err = e.Attempt(t.Context(), o); err != nil {
			t.Fatal(err)
		}
		o.Follow.Offset, output = r.Output.End(), output+string(r.Output.Data)
	}
	return r, output
}

func TestTheLeaseKillsAllProcesses(t *testing.T) {
	e, o := start(t, `trap "" TERM; sleep 600 & echo $!; wait`, time.Second, nil)
	r, child := finish(t, e, o)
	if stat, _ := os.ReadFile("/proc/" + strings.TrimSpace(child) + "/stat"); r.Result.Outcome != jobs.Interrupted || bytes.Contains(stat, []byte(") S ")) {
		t.Errorf("%+v, and the child is %s", r.Result, stat)
	}
}

func TestLateStartsDoNothing(t *testing.T) {
	e, o := start(t, "echo ran", -time.Second, nil)
	if r, output := finish(t, e, o); r.Result.Outcome != jobs.NotStarted || output != "" {
		t.Errorf("after its lease: %+v, %q", r.Result, output)
	}
	e, o = start(t, "echo ran", time.Minute, nil)
	finish(t, e, jobs.Order{Token: o.Token, Follow: o.Follow})
	if r, output := finish(t, e, o); r.Result.Outcome != jobs.Interrupted || output != "" {
		t.Errorf("after it was given up: %+v, %q", r.Result, output)
	}
}

func TestProgressIsSavedOnSIGTERM(t *testing.T) {
	e, o := start(t, `cd $JOB_PROGRESS_DIR; trap "echo 2 >>a/b; exit 0" TERM; echo ready; sleep 600 & wait`, time.Minute, jobs.Progress{"a/b": []byte("1\n")})
	for r := (jobs.Reply{}); len(r.Output.Data) == 0; {
		r, _ = e.Attempt(t.Context(), o)
	}
	o.Stop.Outcome = jobs.Interrupted
	if r, _ := finish(t, e, o); r.Result.Outcome != jobs.Interrupted || string(r.Progress["a/b"]) != "1\n2\n" {
		t.Errorf("%+v, %q", r.Result, r.Progress)
	}
}

func TestCallersAreNotTrusted(t *testing.T) {
	for _, change := range []func(*jobs.Order){
		func(o *jobs.Order) { o.Name = "/bin/id" },
		func(o *jobs.Order) { o.Start.Parameters = map[string]string{"ld_preload": "x"} },
		func(o *jobs.Order) { o.Start.Progress = jobs.Progress{"../outside": nil} },
		func(o *jobs.Order) { o.Start.Progress = jobs.Progress{strings.Repeat("a/", 201) + "deep": nil} },
	} {
		e, o := start(t, "echo ran", time.Minute, nil)
		change(&o)
		r, output := finish(t, e, o)
		if left, _ := os.ReadDir(e.dir); r.Result.Outcome == jobs.Success || output != "" || len(left) > 0 {
			t.Errorf("%+v: %+v, %q, %v", o, r.Result, output, left)
		}
	}
}

// Otherwise one node that lacks the program would fail every job in the queue.
func TestAJobWaitsForItsProgram(t *testing.T) {
	plain := filepath.Join(t.TempDir(), "plain")
	if err := os.WriteFile(plain, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		command, directory string
		want               jobs.Outcome
	}{
		{"/missing", "/", jobs.NotStarted},
		{plain, "/", jobs.NotStarted},
		{"/bin/true", "/missing", jobs.NotStarted},
		{"/bin/false", "/", jobs.Failure},
	} {
		e, o := start(t, "", time.Minute, nil)
		e.declared = config.Jobs{{Name: "job", Command: []string{c.command}, Directory: c.directory, Timeout: time.Hour, Concurrency: 1}}.Find
		if r, _ := finish(t, e, o); r.Result.Outcome != c.want {
			t.Errorf("%+v: got %+v", c, r.Result)
		}
	}
}

// Otherwise the job would fail for good, although another node could continue it.
func TestAJobWaitsForRoomForItsProgress(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Log("not root: no disk of a given size can be made")
		return
	}
	e, o := start(t, "echo ran", time.Minute, jobs.Progress{"state": make([]byte, 256<<10)})
	if err := syscall.Mount("tmpfs", e.dir, "tmpfs", 0, "size=64k"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = syscall.Unmount(e.dir, syscall.MNT_DETACH) })
	if r, output := finish(t, e, o); r.Result.Outcome != jobs.NotStarted || output != "" {
		t.Errorf("%+v, %q", r.Result, output)
	}
}

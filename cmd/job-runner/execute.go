package main

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/api"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/jobrunner/executor"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

// idleTimeout ends an executor without work, so that an upgrade reaches it. Its socket starts it
// again.
const idleTimeout = time.Minute

// execute runs the jobs of one user, as that user. It has no access to the node's keys, so it reads
// only understudy.yaml. Dev mode has one executor for the jobs of all users.
func execute(args []string) error {
	flags := flag.NewFlagSet("execute", flag.ExitOnError)
	root := flags.String("root", "/", "root directory of the node's files")
	user := flags.String("user", "", "run only the jobs of this user")
	_ = flags.Parse(args) // exits after an error
	layout := config.Paths(*root)
	l, err := services.Listen(layout.Executor(*user))
	if err != nil {
		return err
	}
	// Without a crash, each attempt removes its own directory. systemd removes the rest.
	dir := cmp.Or(os.Getenv("RUNTIME_DIRECTORY"), layout.Run)
	cgroup := ""
	if *user != "" {
		cgroup = executor.OwnCgroup()
	}
	e := executor.New((&declarations{root: *root, user: *user}).find, dir, cgroup)

	stopping, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	serving, end := context.WithCancel(context.Background())
	go func() {
		defer end()
		_ = wait.Until(stopping, 10*time.Second, func() (bool, error) { return *user != "" && e.CloseIfIdle(idleTimeout), nil })
		e.Close()
	}()
	return serve(serving, l, api.ExecutorHandler(e))
}

// declarations reads understudy.yaml again when that has changed, so that a change needs no restart
// which would interrupt jobs.
type declarations struct {
	root, user string

	mu   sync.Mutex
	text []byte
	jobs config.Jobs
}

func (d *declarations) find(name string) (config.Job, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if text, err := os.ReadFile(config.Paths(d.root).Config); err != nil || !bytes.Equal(text, d.text) {
		// Like the daemons, keep working with the last good file.
		if c, err := config.Load(d.root); err == nil {
			d.text, d.jobs = text, c.Jobs
		} else if d.text == nil {
			return config.Job{}, err
		}
	}
	j, err := d.jobs.Find(name)
	if err == nil && d.user != "" && j.User != d.user {
		err = fmt.Errorf("the job %s is not one of the user %s; restart understudy-job-runner", name, d.user)
	}
	return j, err
}

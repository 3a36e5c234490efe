package channel

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os/exec"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/cluster/alert"
)

// hook is a program that runs once for each notice.
type hook struct {
	path    string
	timeout time.Duration
	log     *slog.Logger
}

// send fails if the program cannot start, or is interrupted by the monitor's end. A program that
// fails or times out is not run again: it may have done half of its work, and the next notices
// must not wait. Only a test reports that as an error.
func (h hook) send(ctx context.Context, m alert.Message) error {
	for _, n := range m.Events {
		failure, err := h.run(ctx, m.Cluster, n)
		if err != nil {
			return err
		}
		if m.IsTest() {
			return failure
		}
	}
	return nil
}

func (h hook) run(ctx context.Context, clusterID string, n alert.Notice) (failure, err error) {
	record, err := json.Marshal(struct {
		alert.Notice
		Cluster string `json:"cluster"`
	}{n, clusterID})
	if err != nil {
		return nil, err
	}
	limited, cancel := context.WithTimeout(ctx, h.timeout)
	defer cancel()
	var output head
	command := exec.CommandContext(limited, h.path, n.Name, n.Active, n.Standby)
	command.Env = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "UNDERSTUDY_EVENT_ID=" + n.ID}
	command.Dir, command.Stdin, command.Stdout, command.Stderr = "/", bytes.NewReader(append(record, '\n')), &output, &output
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	command.Cancel = func() error { return syscall.Kill(-command.Process.Pid, syscall.SIGKILL) }
	command.WaitDelay = time.Second
	if err := command.Start(); err != nil {
		return nil, err
	}
	if failure = command.Wait(); errors.Is(failure, exec.ErrWaitDelay) {
		failure = nil // it has succeeded, and left a child that keeps its output open
	}
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if limited.Err() != nil {
		failure = fmt.Errorf("killed after %s", h.timeout)
	}
	text := cluster.OneLine(string(output))
	log := h.log.With("hook", h.path, "event", n.Name, "id", n.ID, "output", text)
	if failure != nil {
		log.Error("hook failed", "error", failure)
		return fmt.Errorf("%w; its output: %s", failure, text), nil
	}
	log.Info("hook ran")
	return nil, nil
}

// head keeps the beginning of what is written to it.
type head []byte

func (h *head) Write(p []byte) (int, error) {
	const most = 4 << 10
	*h = append(*h, p[:min(len(p), most-len(*h))]...)
	return len(p), nil
}

package lab

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/internal/wait"
)

// grace is how long to wait for the output of a killed command.
const grace = 5 * time.Second

// command returns a command in its own process group. The whole group is killed when ctx ends.
func command(ctx context.Context, argv ...string) *exec.Cmd {
	c := exec.CommandContext(ctx, argv[0], argv[1:]...)
	c.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	c.Cancel = func() error { return syscall.Kill(-c.Process.Pid, syscall.SIGKILL) }
	c.WaitDelay = grace
	return c
}

// run runs a command and returns its combined output. The error includes the output too.
func run(ctx context.Context, what string, argv ...string) (string, error) {
	c := command(ctx, argv...)
	var out bytes.Buffer
	c.Stdout, c.Stderr = &out, &out
	if err := c.Run(); err != nil {
		if ctx.Err() != nil {
			err = ctx.Err()
		}
		return out.String(), fmt.Errorf("%s: %w: %s", what, err, strings.TrimSpace(out.String()))
	}
	return out.String(), nil
}

// pollInterval is the delay between two attempts of every wait.
const pollInterval = 50 * time.Millisecond

// waitUntil waits until ok succeeds. If ctx ends first, the error says what did not happen.
func waitUntil(ctx context.Context, what string, ok func() error) error {
	if err := wait.Retry(ctx, pollInterval, ok); err != nil {
		return fmt.Errorf("wait until %s: %w: %w", what, ctx.Err(), err)
	}
	return nil
}

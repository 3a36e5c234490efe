package address

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/internal/wait"
)

const (
	// commandTimeout limits one run of the command.
	commandTimeout = 30 * time.Second
	// commandPause is the least time between two attempts to take the address.
	commandPause = time.Second
)

var errNoLease = errors.New("address_command takes the address only with a lease, because it cannot see whether another node serves clients")

// Command is the Mover for a network on which only the provider can move an address. It runs
// "PATH take ADDRESS" and "PATH release ADDRESS" until they succeed.
type Command struct {
	Path    string
	Address netip.Addr

	done     string // the verb that has succeeded, if no other run has begun since
	failedAt time.Time
	repeatAt time.Time // when to take the address a second time; zero once that is done
}

// Hold runs the command with "take", twice for each claim. The former active node's last request
// may reach the provider after the first run, but not after the second.
func (c *Command) Hold(ctx context.Context, claim cluster.AddressClaim) (held bool, problem error) {
	if c.done != "take" && !claim.Lease {
		return false, errNoLease
	}
	if err := wait.Sleep(ctx, commandPause-time.Since(c.failedAt)); err != nil {
		return false, err
	}
	if c.done == "take" && claim.Lease && !c.repeatAt.IsZero() && time.Now().After(c.repeatAt) {
		c.done, c.repeatAt = "", time.Time{}
	} else if c.done != "take" {
		c.repeatAt = time.Now().Add(commandTimeout)
	}
	err := c.run(ctx, "take")
	if err != nil {
		c.failedAt = time.Now()
	}
	return err == nil, err
}

// Release runs the command with "release", once after each claim and after a start.
func (c *Command) Release(ctx context.Context) error { return c.run(ctx, "release") }

func (c *Command) run(ctx context.Context, verb string) error {
	if c.done == verb {
		return nil
	}
	c.done = ""
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, c.Path, verb, c.Address.String())
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = time.Second
	out, err := cmd.CombinedOutput()
	if err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		if ctx.Err() != nil {
			err = fmt.Errorf("not finished after %s", commandTimeout)
		}
		text := strings.TrimSpace(string(out))
		return fmt.Errorf("'%s' failed: %w: %.200s", cmd, err, text[strings.LastIndexByte(text, '\n')+1:])
	}
	c.done = verb
	return nil
}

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
	// takeEvery is how often a held address is taken again.
	takeEvery = 30 * time.Second
)

var errNoLease = errors.New("address_command takes the address only with a lease, because it cannot see whether another node serves clients")

// Command is the Mover for a network on which only the provider can move an address. It runs
// "PATH take ADDRESS" and "PATH release ADDRESS" until they succeed.
type Command struct {
	Path    string
	Address netip.Addr

	held     bool // "take" has succeeded, and no "release" has begun since
	everHeld bool // since address-keeper has started
	released bool // "release" has succeeded, and no "take" has begun since
	failedAt time.Time
	repeatAt time.Time // when to take a held address again
}

// Hold runs the command with "take", and repeats that for as long as the node has a lease. A late
// request of the former active node may move the address away, and this node cannot see that. If a
// repeat fails, the address still counts as held: an outage of the provider's API does not move it.
//
// Without a lease, it only takes back an uncontested address. A host that has booted since does
// not, because a new cluster may have replaced it.
func (c *Command) Hold(ctx context.Context, current func() cluster.AddressClaim) (held bool, problem error) {
	switch claim := current(); {
	case c.held && (!claim.Lease || time.Now().Before(c.repeatAt)):
		return true, nil
	case !claim.Lease && !(claim.Uncontested && c.everHeld):
		return false, errNoLease
	}
	if err := wait.Sleep(ctx, commandPause-time.Since(c.failedAt)); err != nil {
		return c.held, err
	}
	c.released = false
	if err := c.run(ctx, "take"); err != nil {
		c.failedAt = time.Now()
		return c.held, err
	}
	c.held, c.everHeld, c.repeatAt = true, true, time.Now().Add(takeEvery)
	return true, nil
}

// Release runs the command with "release", once after each claim and after a start. Later calls
// only check that the program is still there, because the next failover needs it.
func (c *Command) Release(ctx context.Context) error {
	if c.released {
		if _, err := exec.LookPath(c.Path); err != nil {
			return fmt.Errorf("address_command cannot run: %w", err)
		}
		return nil
	}
	err := c.run(ctx, "release")
	c.held, c.released = false, err == nil
	return err
}

func (c *Command) run(ctx context.Context, verb string) error {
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
	return nil
}

package cli

import (
	"context"
	"fmt"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/node/config"
)

// addressTimeout is how long wait-for-address waits. systemd then starts the unit again.
const addressTimeout = 30 * time.Second

// waitForAddressCommand is for PostgreSQL's unit. Right after a boot the node's address may be
// missing, or tentative as every new IPv6 address is. PostgreSQL would only warn, and never listen
// there.
func waitForAddressCommand() *urfave.Command {
	return &urfave.Command{
		Name: "wait-for-address", Hidden: true,
		Usage: "wait until a server can listen on this node's address",
		Action: func(c *urfave.Context) error {
			record, err := node.LoadRecord(config.Paths(c.String("root")).Membership())
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(c.Context, addressTimeout)
			defer cancel()
			check := func() error { return node.CheckHasAddress(record.Node.Address) }
			if err := wait.Retry(ctx, 50*time.Millisecond, check); err != nil {
				return fmt.Errorf("this host lacks the node's address: %w; check its network with 'ip address'", err)
			}
			return nil
		},
	}
}

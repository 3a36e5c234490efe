package membership

import (
	"context"
	"fmt"
	"os/exec"

	"github.com/understudy-ha/understudy/address"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node"
)

// preflightAddress returns why a manager could not hold the cluster's address. Only a new cluster
// needs the address to be free: later the active node has it.
func preflightAddress(ctx context.Context, h *node.Host) (err error) {
	c := h.Config
	switch {
	case !c.Address.IsValid() || h.Record.Node.Kind != cluster.Manager:
	case c.AddressCommand != "":
		_, err = exec.LookPath(c.AddressCommand)
	default:
		err = address.Check(ctx, c.Address.Prefix, h.Record.Command == "start")
	}
	if err != nil {
		return fmt.Errorf("the address %s of understudy.yaml: %w", c.Address, err)
	}
	return nil
}

package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"

	"github.com/understudy-ha/understudy/certs"
	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/membership/discovery"
	"github.com/understudy-ha/understudy/node"
)

// contactAddresses turns each IP or IP:port of a member into the address of its API.
func contactAddresses(h *node.Host, given []string) (addresses []string, err error) {
	for _, s := range given {
		host, port, err := net.SplitHostPort(s)
		if err != nil {
			host, port = s, strconv.Itoa(h.Config.APIPort())
		}
		if err := cluster.CheckAddress(host); err != nil {
			return nil, fmt.Errorf("%w: ADDRESS: %w", ErrUsage, err)
		}
		addresses = append(addresses, net.JoinHostPort(host, port))
	}
	return addresses, nil
}

func ipOf(address string) string {
	ip, _, _ := net.SplitHostPort(address)
	return ip
}

// findManager chooses the manager to ask for admission: among the given addresses, or else among
// the answers from the local network.
func (j *joining) findManager(ctx context.Context) (err error) {
	if len(j.contacts) > 0 {
		j.contact, err = firstManager(ctx, j.pin, j.contacts)
		if errors.Is(err, certs.ErrWrongPin) {
			return fmt.Errorf("%w; run 'understudy cluster token create' on a manager of this cluster, and use that token", err)
		}
		return err
	}
	found, err := discovery.Find(ctx, j.h.Record.Node.Address)
	if err == nil {
		j.contact, err = firstManager(ctx, j.pin, found)
	}
	if err != nil {
		return fmt.Errorf("found no manager of the token's cluster on the local network: %w\nAdd the ADDRESS of a manager to the command", err)
	}
	j.progress("found the manager at " + j.contact)
	return nil
}

// maxFailuresShown limits the error of firstManager. Anybody can answer multicast DNS, with
// hundreds of addresses.
const maxFailuresShown = 5

// firstManager asks all addresses at once. It returns the first that proves to be a manager of the
// cluster with this pin. It sends no secret.
func firstManager(ctx context.Context, pin string, addresses []string) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type answer struct {
		address string
		err     error
	}
	answers := make(chan answer, len(addresses))
	for _, address := range addresses {
		go func() {
			_, _, err := node.ClockClient(pin, ipOf(address)).Clock(ctx, address)
			answers <- answer{address, err}
		}()
	}
	var failed []error
	for range addresses {
		a := <-answers
		if a.err == nil {
			return a.address, nil
		}
		failed = append(failed, a.err)
	}
	if more := len(failed) - maxFailuresShown; more > 0 {
		failed = append(failed[:maxFailuresShown], fmt.Errorf("and %d more", more))
	}
	return "", errors.Join(failed...)
}

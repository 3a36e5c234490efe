package address

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/understudy-ha/understudy/cluster"
	"github.com/understudy-ha/understudy/node/deadman"
)

const (
	// callTimeout and maxRequest limit one call on the socket.
	callTimeout = 500 * time.Millisecond
	maxRequest  = 512
)

// request is all that a caller can say. The deadline is absolute, so a request that was delayed
// does not extend a lease.
type request struct {
	Until time.Duration `json:"until"` // since boot; zero: release the address
	Lease bool          `json:"lease"`

	Uncontested bool     `json:"uncontested,omitempty"`
	Overrule    []string `json:"overrule,omitempty"`
}

// Serve takes one claim from each connection, in order, and answers with the report. It returns
// when ctx ends.
func (k *Keeper) Serve(ctx context.Context, l net.Listener) error {
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		conn, err := l.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return fmt.Errorf("accept a claim: %w", err)
		}
		if err := k.answer(conn); err != nil {
			k.log.Debug("claim not answered", "error", err)
		}
	}
}

func (k *Keeper) answer(conn net.Conn) error {
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(callTimeout)); err != nil {
		return err
	}
	var r request
	decoder := json.NewDecoder(io.LimitReader(conn, maxRequest))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&r); err != nil {
		return err
	}
	until, err := deadman.FromBootTime(r.Until)
	if err != nil {
		return err
	}
	claim := cluster.AddressClaim{Until: until, Lease: r.Lease, Uncontested: r.Uncontested, Overrule: r.Overrule}
	return json.NewEncoder(conn).Encode(k.Claim(claim))
}

// Send passes a claim to the Keeper that listens on socket, and returns its report. The report does
// not show the effect of this claim yet.
func Send(socket string, c cluster.AddressClaim) (report cluster.AddressReport, err error) {
	r := request{Lease: c.Lease, Uncontested: c.Uncontested, Overrule: c.Overrule}
	if !c.Until.IsZero() {
		if r.Until, err = deadman.ToBootTime(c.Until); err != nil {
			return report, err
		}
	}
	conn, err := net.DialTimeout("unix", socket, callTimeout)
	if err != nil {
		return report, err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(callTimeout)); err != nil {
		return report, err
	}
	if err := json.NewEncoder(conn).Encode(r); err != nil {
		return report, err
	}
	err = json.NewDecoder(conn).Decode(&report)
	return report, err
}

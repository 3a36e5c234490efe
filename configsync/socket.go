package configsync

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/rpc"
	"time"

	"github.com/understudy-ha/understudy/cluster"
)

// callTimeout limits a call to config-helper, which may have many files to write.
const callTimeout = time.Minute

// Serve offers the Store's Step and Newer on l until ctx ends. It fails if the Store needs a new
// sandbox.
func Serve(ctx context.Context, l net.Listener, s *Store) error {
	server := rpc.NewServer()
	if err := server.RegisterName("Store", calls{s}); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		conn, err := l.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil && s.needsRestart.Load() {
			return errStaleSandbox
		}
		if err != nil {
			return fmt.Errorf("accept calls: %w", err)
		}
		go func() {
			if server.ServeConn(conn); s.needsRestart.Load() { // the caller has its answer by now
				l.Close()
			}
		}()
	}
}

// calls gives the Store's methods the form that net/rpc needs.
type calls struct{ store *Store }

func (c calls) Step(r Round, result *Result) (err error) {
	*result, err = c.store.Step(context.Background(), r)
	return err
}

func (c calls) Newer(theirs Revisions, newer *[]cluster.ConfigSnapshot) (err error) {
	*newer, err = c.store.Newer(context.Background(), theirs)
	return err
}

// Client calls the Store of config-helper. Its value is the path of the socket.
type Client string

// Step calls Store.Step.
func (c Client) Step(ctx context.Context, r Round) (result Result, err error) {
	err = c.call(ctx, "Step", r, &result)
	return result, err
}

// Newer calls Store.Newer.
func (c Client) Newer(ctx context.Context, theirs Revisions) (newer []cluster.ConfigSnapshot, err error) {
	err = c.call(ctx, "Newer", theirs, &newer)
	return newer, err
}

// errNoHelper has no details, so that one outage is one problem and one event.
var errNoHelper = errors.New("config-helper does not answer; see 'systemctl status understudy-config-helper'")

func (c Client) call(ctx context.Context, method string, in, out any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", string(c))
	if err != nil {
		return errNoHelper
	}
	client := rpc.NewClient(conn)
	defer client.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if client.Call("Store."+method, in, out) != nil { // the methods themselves never fail
		return errNoHelper
	}
	return nil
}

package lab

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strconv"

	"golang.org/x/sys/unix"
)

// Dial connects to a machine from the gateway's address, like a client on the same network. The
// address must be an IP with a port.
func (l *Lab) Dial(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = l.inNetwork(func() error {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// OnBridge calls open with the gateway's interface. The sockets that open creates stay in the lab's
// network.
func (l *Lab) OnBridge(open func(*net.Interface) error) error {
	return l.inNetwork(func() error {
		ifi, err := net.InterfaceByName(bridge)
		if err != nil {
			return err
		}
		return open(ifi)
	})
}

// inNetwork runs do in the lab's network namespace.
func (l *Lab) inNetwork(do func() error) error {
	ns, err := os.Open(filepath.Join("/proc", strconv.Itoa(l.init), "ns/net"))
	if err != nil {
		return fmt.Errorf("enter the lab's network: %w", err)
	}
	defer ns.Close()
	done := make(chan error, 1)
	go func() {
		// A socket belongs to the network namespace of the thread that creates it. The thread stays
		// locked, so that it exits with this goroutine.
		runtime.LockOSThread()
		if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
			done <- fmt.Errorf("enter the lab's network: %w", err)
			return
		}
		done <- do()
	}()
	return <-done
}

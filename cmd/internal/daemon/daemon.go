// Package daemon holds the code that the main functions of the daemons share.
package daemon

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/understudy-ha/understudy/node"
	"github.com/understudy-ha/understudy/services"
)

// Main runs the named daemon on the member under --root, until SIGTERM or Ctrl-C ends ctx. If run
// fails, Main prints the error and exits with code 1. It sends systemd the readiness and watchdog
// notifications.
func Main(name string, run func(ctx context.Context, h *node.Host) error) {
	Run(name, func(ctx context.Context, root string) error {
		host, err := node.OpenMember(root, name)
		if err != nil {
			return err
		}
		go services.NotifyAlive(ctx)
		return run(ctx, host)
	})
}

// Run is like Main, but leaves the host and the notifications to run.
func Run(name string, run func(ctx context.Context, root string) error) {
	root := flag.String("root", "/", "root directory of the node's files")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, *root)
	stop()
	ExitOnError(name, err)
}

// ExitOnError prints an error after the program's name, and exits with code 1. If err is nil, it
// does nothing.
func ExitOnError(name string, err error) {
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", name, err)
		os.Exit(1)
	}
}

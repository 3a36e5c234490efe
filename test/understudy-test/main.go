// Command understudy-test runs the demo, the benchmark and the chaos test. It is not shipped.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	urfave "github.com/urfave/cli/v2"

	"github.com/understudy-ha/understudy/cli"
)

func main() {
	app := &urfave.App{
		Name:           "understudy-test",
		Usage:          "show, measure and test a cluster on this machine",
		Commands:       []*urfave.Command{demoCommand(), benchCommand(), chaosCommand()},
		ExitErrHandler: func(*urfave.Context, error) {}, // main prints the error
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := app.RunContext(ctx, os.Args)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "understudy-test:", err)
	}
	os.Exit(cli.ExitCode(err))
}

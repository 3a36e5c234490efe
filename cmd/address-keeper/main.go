// Command address-keeper holds the cluster's address on this host while handler-runner claims it.
//
// It may change the host's network, so it does not use package daemon: it reads root's
// understudy.yaml, and no file that another daemon can write.
package main

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/understudy-ha/understudy/address"
	"github.com/understudy-ha/understudy/node/config"
	"github.com/understudy-ha/understudy/services"
)

func main() {
	root := flag.String("root", "/", "root directory of the node's files")
	flag.Parse()
	if err := run(*root); err != nil {
		fmt.Fprintf(os.Stderr, "address-keeper: %v\n", err)
		os.Exit(1)
	}
}

func run(root string) error {
	c, err := config.Load(root)
	if err != nil {
		return err
	}
	var keeping sync.WaitGroup
	defer keeping.Wait()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	go services.NotifyAlive(ctx)
	if !c.Address.IsValid() {
		<-ctx.Done()
		return nil
	}
	l, err := services.Listen(config.Paths(root).AddressKeeper())
	if err != nil {
		return err
	}
	var mover address.Mover = &address.Link{Prefix: c.Address.Prefix}
	if c.AddressCommand != "" {
		mover = &address.Command{Path: c.AddressCommand, Address: c.Address.Addr()}
	}
	keeper := address.NewKeeper(c.Address.String(), mover, slog.New(slog.NewTextHandler(os.Stderr, nil)))
	keeping.Go(func() { keeper.Run(ctx) })
	return keeper.Serve(ctx, l)
}

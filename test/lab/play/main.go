// Command play creates the cluster of docs/guides on lab machines, and keeps it running for
// experiments until it is interrupted. "make lab" runs it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-ha/understudy/docs"
	"github.com/understudy-ha/understudy/internal/wait"
	"github.com/understudy-ha/understudy/test/hosts"
)

func main() {
	marker := flag.String("marker", "bin/lab.running", "create this file, and end the lab when it is deleted")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := runUntilDeleted(ctx, *marker, play); err != nil {
		fmt.Fprintln(os.Stderr, "lab:", err)
		os.Exit(1)
	}
}

// runUntilDeleted creates the marker file, calls run, and cancels it when the file is deleted.
// A run that was cancelled has not failed.
func runUntilDeleted(ctx context.Context, marker string, run func(context.Context) error) error {
	if err := os.WriteFile(marker, []byte("Delete this file to end the lab.\n"), 0o644); err != nil {
		return err
	}
	defer os.Remove(marker)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go every(ctx, 200*time.Millisecond, func() {
		if _, err := os.Stat(marker); errors.Is(err, os.ErrNotExist) {
			cancel()
		}
	})
	if err := run(ctx); ctx.Err() == nil {
		return err
	}
	return nil
}

// every calls do after each interval until ctx ends.
func every(ctx context.Context, interval time.Duration, do func()) {
	for wait.Sleep(ctx, interval) == nil {
		do()
	}
}

func play(ctx context.Context) (err error) {
	fmt.Println("Setting up four machines as docs/guides describes. This takes a few minutes.")
	began := time.Now()
	setup, endSetup := context.WithCancel(ctx)
	defer endSetup()
	go every(setup, 10*time.Second, func() { fmt.Printf("still setting up (%.0f s)\n", time.Since(began).Seconds()) })
	h, err := hosts.New(ctx, hosts.Options{
		Tree: ".", Log: slog.New(slog.NewTextHandler(os.Stderr, nil)),
		Logf: func(format string, args ...any) { fmt.Printf(format+"\n", args...) },
	})
	if err != nil {
		return err
	}
	defer func() {
		fmt.Println("Deleting the machines.")
		err = errors.Join(err, h.Close())
	}()
	if _, err := h.Install(ctx); err != nil {
		return err
	}
	if err := h.Balance(ctx); err != nil {
		return err
	}
	endSetup()
	fmt.Println("\nThe cluster is there. A shell, as root, on each host:")
	for _, name := range append(docs.Members, hosts.Balancer) {
		fmt.Printf("  %-6s %s  sudo %s\n", name, h.ByName[name].Address, strings.Join(h.ByName[name].Shell(), " "))
	}
	fmt.Printf("Clients of the database connect to %s.\nCtrl-C switches all hosts off and deletes them.\n", h.Client().DSN)
	<-ctx.Done()
	return nil
}

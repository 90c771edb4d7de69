// Command orders serves a live dashboard of a PostgreSQL table. It also starts a Fanfare
// server and simulates a shop that changes the table.
//
// schema.sql defines the trigger that publishes row changes, server.go serves a snapshot
// of the table, and static/orders.js subscribes to later changes. See README.md for a
// walkthrough.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

type config struct {
	database, binary string
	port             int
	interval         time.Duration
}

func main() {
	var cfg config
	flag.StringVar(&cfg.database, "database", "", "PostgreSQL URL (env FANFARE_STORE)")
	flag.StringVar(&cfg.binary, "fanfare", "bin/fanfare", "path to the fanfare binary")
	flag.IntVar(&cfg.port, "port", 7494, "port of the dashboard on 127.0.0.1")
	flag.DurationVar(&cfg.interval, "interval", 700*time.Millisecond, "time between simulated changes; 0 creates only the initial orders")
	flag.Parse()
	if cfg.database = cmp.Or(cfg.database, os.Getenv("FANFARE_STORE")); cfg.database == "" {
		log.Fatal("--database or FANFARE_STORE is required")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, cfg, os.Stdout)
	stop()
	if !errors.Is(err, context.Canceled) && err != nil {
		log.Fatal(err)
	}
}

// run serves until ctx is canceled or a server fails.
func run(ctx context.Context, cfg config, out io.Writer) error {
	pool, err := pgxpool.New(ctx, cfg.database)
	if err != nil {
		return err
	}
	defer pool.Close()
	lis, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", cfg.port))
	if err != nil {
		return err
	}
	defer lis.Close()
	addresses, err := launch.FreeAddresses(2)
	if err != nil {
		return err
	}
	pageURL, fanfareURL := "http://"+lis.Addr().String(), "http://"+addresses[0]
	replica := &launch.Process{
		Name: "fanfare", Binary: cfg.binary, Env: launch.Environment(cfg.database), Log: os.Stderr, ReadyURL: fanfareURL + "/healthz",
		Args: append(launch.ReplicaArgs("orders", addresses[0], addresses[1]),
			"--http-allowed-origin", pageURL, "--http-allowed-origin", strings.Replace(pageURL, "127.0.0.1", "localhost", 1)),
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return replica.Run(ctx) })
	group.Go(func() error {
		// Wait for the Fanfare server first. It installs the SQL function fanfare.stream_table,
		// which schema.sql uses.
		if err := replica.AwaitReady(ctx); err != nil {
			return err
		}
		if _, err := pool.Exec(ctx, schema); err != nil {
			return err
		}
		group.Go(func() error { return launch.ServeHTTP(ctx, lis, newHandler(pool, fanfareURL)) })
		fmt.Fprintf(out, "The dashboard is at %s\nPress Ctrl-C to stop.\n", pageURL)
		simulate(ctx, pool, cfg.interval)
		return nil
	})
	return group.Wait()
}

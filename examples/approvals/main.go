// Command approvals runs an expense workflow that waits for two human approvals. It starts
// three Fanfare replicas, each with its own application server.
//
// The workflow is in server.go. See README.md for a walkthrough.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/examples/internal/launch"
)

func main() {
	database := flag.String("database", os.Getenv("FANFARE_STORE"), "PostgreSQL URL (env FANFARE_STORE)")
	binary := flag.String("fanfare", "bin/fanfare", "path to the fanfare binary")
	flag.Parse()
	if *database == "" {
		log.Fatal("--database or FANFARE_STORE is required")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, *database, *binary, os.Stdout)
	stop()
	if !errors.Is(err, context.Canceled) && err != nil {
		log.Fatal(err)
	}
}

// run serves until ctx is canceled or a server fails.
func run(ctx context.Context, database, binary string, out io.Writer) error {
	pool, err := pgxpool.New(ctx, database)
	if err != nil {
		return err
	}
	defer pool.Close()
	if _, err := pool.Exec(ctx, schema); err != nil {
		return err
	}
	addresses, err := launch.FreeAddresses(6) // an HTTP and a gRPC address for each replica
	if err != nil {
		return err
	}
	httpAddrs, grpcAddrs := addresses[:3], addresses[3:]
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		shellAssignments := "FANFARE=http://" + httpAddrs[0]
		for i, name := range []string{"A", "B", "C"} {
			replica := &launch.Process{
				Name: name, Binary: binary, Args: launch.ReplicaArgs(name, httpAddrs[i], grpcAddrs[i]),
				Env: launch.Environment(database), Log: os.Stderr, ReadyURL: "http://" + httpAddrs[i] + "/healthz",
			}
			group.Go(func() error { return replica.Run(ctx) })
			if err := replica.AwaitReady(ctx); err != nil {
				return err
			}
			lis, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				return err
			}
			group.Go(func() error { return serve(ctx, lis, grpcAddrs[i], &server{name: name, pool: pool}) })
			shellAssignments += fmt.Sprintf(" %s=http://%s", name, lis.Addr())
		}
		_, err := fmt.Fprintf(out, instructions, shellAssignments, httpAddrs[0])
		return err
	})
	return group.Wait()
}

const instructions = `Ready. Run these commands in another terminal:

  %s
  curl $A/expenses -d description=Laptop
  curl $B/tasks/1/approve -d by=Ann
  curl $C/tasks/1/approve -d by=Ben
  curl $C/tasks/2/approve -d by=Cleo
  curl -N $FANFARE/v1/events/expenses/progress

The console is at http://%s/console/#/tasks. Press Ctrl-C to stop.
`

// serve connects the application server s to a replica, and serves HTTP requests on lis
// until ctx is canceled.
func serve(ctx context.Context, lis net.Listener, replicaAddr string, s *server) error {
	defer lis.Close()
	var err error
	if s.client, err = clientlib.Dial(replicaAddr); err != nil {
		return err
	}
	defer s.client.Close()
	return launch.ServeHTTP(ctx, lis, s.handler())
}

// Benchref provides the reference implementations that "fanfare bench --reference"
// measures alongside Fanfare. It is a development tool and is not released.
//
// For a fair comparison, each reference is a competent implementation of its approach
// and sends or stores the same bytes as Fanfare.
//
// # Fan-out
//
// "serve --mode bare" is a grpc-go server with one goroutine and channel per subscription.
// It encodes each frame only once. "serve --mode naive" encodes each frame per subscriber,
// as a plain call to Send does. Both implement Publish, PublishBatch and Subscribe from
// fanfare.v1, preserve order and drop nothing. They have no storage, authentication or
// memory limits, and a slow subscriber blocks its stream's publishers. Apart from a
// higher limit on concurrent HTTP/2 streams, they use grpc-go's defaults, which were
// fastest in trials.
//
// # PostgreSQL
//
// "publish --mode row-notify" inserts one row and sends it with NOTIFY in a single
// statement per frame. The table matches Fanfare's, but the client assigns sequences, so
// no stream row is locked. The publishers share 64 connections. More connections would
// not help, because PostgreSQL serializes the commits of transactions that call NOTIFY.
// Fewer can be faster: on two cores with a fast disk, 16 connections were up to a third
// faster than 64.
//
// "publish --mode rows" inserts the same rows in sequential batches without NOTIFY,
// which gives an upper bound for storage throughput.
//
// "latency" measures the time from an INSERT with NOTIFY until the notification arrives
// on an idle LISTEN connection. "replay" reads a stream from Fanfare's table with
// one SELECT.
//
// # Utilities
//
// "queries" and "drop" run SQL on behalf of "fanfare bench". "postgres" runs a command
// with a temporary PostgreSQL server.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

func main() {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	cancel()
	os.Exit(code)
}

// run executes a command line, given without the binary's name, and returns the exit
// code.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := &cobra.Command{
		Use:           "benchref",
		Short:         "Reference implementations for Fanfare's benchmarks",
		Args:          cobra.NoArgs,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.SetArgs(args)
	root.SetOut(stdout)
	root.SetErr(stderr)
	root.AddCommand(serveCommand(), publishCommand(), latencyCommand(), replayCommand(), queriesCommand(), dropCommand(), postgresCommand())
	if err := root.ExecuteContext(ctx); err != nil {
		fmt.Fprintln(stderr, "benchref:", err)
		return 1
	}
	return 0
}

// jsonCommand returns a command that prints the result of measure as one line of JSON.
func jsonCommand[Result any](use, short string, measure func(context.Context) (Result, error)) *cobra.Command {
	return &cobra.Command{
		Use:   use,
		Short: short,
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			result, err := measure(cmd.Context())
			if err != nil {
				return err
			}
			return json.NewEncoder(cmd.OutOrStdout()).Encode(result)
		},
	}
}

func addDatabaseFlag(cmd *cobra.Command, url *string) {
	cmd.Flags().StringVar(url, "database", "", "URL of the PostgreSQL database")
	_ = cmd.MarkFlagRequired("database") // fails only for an unknown flag
}

// Command orders shows how to publish from an application's own SQL transactions.
// Subscribers receive exactly the committed changes, in commit order.
//
//	orders sell  --database URL    # run concurrent transactions, rolling some back
//	orders watch --server ADDRESS  # print every committed change
//
// A cashier is one concurrent writer, and a receipt is the unique ID of a transaction or
// savepoint. See README.md for a walkthrough.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const usage = `usage:
  orders sell  --database URL [--cashiers 4] [--transactions 14]
  orders watch [--server 127.0.0.1:7420] [--after POSITION] [--count N]
`

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// run returns the exit code: 0 on success, 1 on failure and 2 on a usage error.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	commands := map[string]func(context.Context, []string, io.Writer, io.Writer) error{"sell": runSell, "watch": runWatch}
	if len(args) == 0 || commands[args[0]] == nil {
		fmt.Fprint(stderr, usage)
		return 2
	}
	err := commands[args[0]](ctx, args[1:], stdout, stderr)
	switch {
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	case errors.Is(err, errUsage):
		fmt.Fprint(stderr, usage)
		return 2
	default:
		fmt.Fprintf(stderr, "orders %s: %v\n", args[0], err)
		return 1
	}
}

var errUsage = errors.New("invalid usage")

// parseFlags returns errUsage for invalid flags and for positional arguments.
func parseFlags(flags *flag.FlagSet, args []string, stderr io.Writer) error {
	flags.SetOutput(stderr)
	err := flags.Parse(args)
	if errors.Is(err, flag.ErrHelp) {
		return err
	}
	if err != nil || flags.NArg() > 0 {
		return errUsage
	}
	return nil
}

func runSell(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	flags := flag.NewFlagSet("orders sell", flag.ContinueOnError)
	database := flags.String("database", "", "PostgreSQL URL, with the same user as \"fanfare serve\"")
	cashiers := flags.Int("cashiers", 4, "number of concurrent writers")
	transactions := flags.Int("transactions", 14, "transactions per cashier")
	if err := parseFlags(flags, args, stderr); err != nil {
		return err
	}
	if *database == "" || *cashiers < 1 || *transactions < 1 {
		return errUsage
	}
	if err := createSchema(ctx, *database); err != nil {
		return err
	}
	pool, err := connect(ctx, *database)
	if err != nil {
		return err
	}
	defer pool.Close()
	result, err := sell(ctx, pool, *cashiers, *transactions)
	if err != nil {
		return err
	}
	var logged int
	if err := pool.QueryRow(ctx, "select count(*) from shop.order_log").Scan(&logged); err != nil {
		return err
	}
	_, err = fmt.Fprintf(stdout, "%d receipts committed; shop.order_log has %d changes\n%d receipts rolled back: %s\n",
		len(result.committed), logged, len(result.rolledBack), strings.Join(result.rolledBack, " "))
	return err
}

func runWatch(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	flags := flag.NewFlagSet("orders watch", flag.ContinueOnError)
	server := flags.String("server", "127.0.0.1:7420", "gRPC address of the Fanfare server")
	after := flags.String("after", "", "resume after this position (default: start at the oldest change)")
	count := flags.Int("count", 0, "exit after this many changes (0 means no limit)")
	if err := parseFlags(flags, args, stderr); err != nil {
		return err
	}
	if *count < 0 {
		return errUsage
	}
	w := watcher{log: log.New(stderr, "", 0)}
	if *after != "" {
		p, err := backlog.ParsePosition(*after)
		if err != nil {
			return fmt.Errorf("--after: %w", err)
		}
		w.last = &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}
	}
	conn, err := dial(*server)
	if err != nil {
		return err
	}
	defer conn.Close()
	w.client = fanfarev1.NewFanfareServiceClient(conn)
	w.onChange = printChanges(stdout, *count)
	w.onGap = func(g *fanfarev1.Gap) error {
		_, err := fmt.Fprintf(stdout, "gap in stream (%s); resuming after %s\n", g.GetReason(), formatPosition(g.GetResumeAfter()))
		return err
	}
	if err := w.run(ctx); !errors.Is(err, errCountReached) {
		return err
	}
	return nil
}

// dial returns a lazily connected client. Keepalive pings detect a server that dies
// without closing the connection, which an idle subscriber would otherwise miss.
func dial(server string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient(server, append(options,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}))...)
}

var errCountReached = errors.New("change count reached")

// printChanges returns a callback that prints each change and returns errCountReached
// after count changes. Zero means no limit.
func printChanges(out io.Writer, count int) func(*fanfarev1.Position, change) error {
	printed := 0
	return func(p *fanfarev1.Position, c change) error {
		_, err := fmt.Fprintf(out, "%-24s order %-3d version %d  %-9s  %3d.%02d  receipt %s\n",
			formatPosition(p), c.OrderID, c.Version, c.Status, c.Cents/100, c.Cents%100, c.Receipt)
		if err != nil {
			return err
		}
		if printed++; printed == count {
			return errCountReached
		}
		return nil
	}
}

// formatPosition returns EPOCH-SEQUENCE, the format that --after accepts.
func formatPosition(p *fanfarev1.Position) string {
	return backlog.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}.String()
}

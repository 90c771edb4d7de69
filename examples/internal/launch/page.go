package launch

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sync/errgroup"
)

// Page is an example that consists of one page, one Fanfare server and a simulation.
type Page struct {
	Name string
	// Database, Binary and Port are set by Main's flags. Port is also that flag's default.
	Database, Binary string
	Port             int
	// Static has the directory "static", with the file index.html.
	Static fs.FS
	// SetupSQL runs once Fanfare has installed its SQL functions.
	SetupSQL string
	// AddRoutes, if not nil, adds the example's own endpoints.
	AddRoutes func(*http.ServeMux, *pgxpool.Pool)
	Simulate  func(context.Context, *pgxpool.Pool)
}

// Main parses the command line, and runs the example until it is interrupted.
func (p Page) Main() {
	flag.StringVar(&p.Database, "database", "", "PostgreSQL URL (env FANFARE_STORE)")
	flag.StringVar(&p.Binary, "fanfare", "bin/fanfare", "path to the fanfare binary")
	flag.IntVar(&p.Port, "port", p.Port, "port of the page on 127.0.0.1")
	flag.Parse()
	if p.Database = cmp.Or(p.Database, os.Getenv("FANFARE_STORE")); p.Database == "" {
		log.Fatal("--database or FANFARE_STORE is required")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := p.Run(ctx, os.Stdout)
	stop()
	if !errors.Is(err, context.Canceled) && err != nil {
		log.Fatal(err)
	}
}

// Run writes the page's URL to out, and serves until ctx is canceled or a server fails.
func (p Page) Run(ctx context.Context, out io.Writer) error {
	pool, err := pgxpool.New(ctx, p.Database)
	if err != nil {
		return err
	}
	defer pool.Close()
	lis, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", p.Port))
	if err != nil {
		return err
	}
	defer lis.Close()
	addresses, err := FreeAddresses(2)
	if err != nil {
		return err
	}
	pageURL, fanfareURL := "http://"+lis.Addr().String(), "http://"+addresses[0]
	replica := &Process{
		Name: "fanfare", Binary: p.Binary, Env: Environment(p.Database), Log: os.Stderr, ReadyURL: fanfareURL + "/healthz",
		Args: append(ReplicaArgs(p.Name, addresses[0], addresses[1]),
			"--http-allowed-origin", pageURL, "--http-allowed-origin", strings.Replace(pageURL, "127.0.0.1", "localhost", 1)),
	}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return replica.Run(ctx) })
	group.Go(func() error {
		if err := replica.AwaitReady(ctx); err != nil {
			return err
		}
		if _, err := pool.Exec(ctx, p.SetupSQL); err != nil {
			return err
		}
		group.Go(func() error { return ServeHTTP(ctx, lis, p.handler(pool, fanfareURL)) })
		fmt.Fprintf(out, "The page is at %s\nPress Ctrl-C to stop.\n", pageURL)
		p.Simulate(ctx, pool)
		return nil
	})
	return group.Wait()
}

func (p Page) handler(pool *pgxpool.Pool, fanfareURL string) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) { http.ServeFileFS(w, r, p.Static, "static/index.html") })
	mux.Handle("GET /static/", http.FileServerFS(p.Static))
	// The module connects to the server that it was loaded from.
	mux.Handle("GET /fanfare.js", http.RedirectHandler(fanfareURL+"/fanfare.js", http.StatusSeeOther))
	if p.AddRoutes != nil {
		p.AddRoutes(mux, pool)
	}
	return mux
}

// Package fanfaretest runs a complete Fanfare server inside a test's process.
//
//	func TestPay(t *testing.T) {
//		t.Parallel()
//		server := fanfaretest.Start(t)
//		shop := NewShop(server.Client)
//		// ...
//	}
//
// The server has the default settings of "fanfare serve". It listens on free loopback ports,
// without TLS or authentication, and writes its log to the test's output.
package fanfaretest

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/app"
)

// startTimeout bounds startup, because a server waits indefinitely for its database.
const startTimeout = time.Minute

// Server is a running server. It stops, and its client is closed, when the test ends.
type Server struct {
	// Client is a client of this server.
	Client *clientlib.Client
	// Addr is the gRPC address, such as "127.0.0.1:49152".
	Addr string
	// URL is the base URL of the HTTP port, such as "http://127.0.0.1:49153".
	URL string
}

// Start starts a server with its own empty in-memory store, so parallel tests do not affect
// each other. It returns when the server is ready, and calls t.Fatal if startup fails.
func Start(t testing.TB) *Server {
	t.Helper()
	logger := newLogger(t)
	return start(t, app.ServeConfig{SQLite: &sqlitebacklog.Config{Path: sqlitebacklog.MemoryPath, Logger: logger}, Logger: logger})
}

// StartPostgreSQL is like [Start], but uses the schema "fanfare" in the database at url, so the
// test can also call the SQL functions. It creates the schema if necessary and never drops it.
// Servers on the same database share their streams and tasks. It calls t.Fatal if the database
// is unreachable.
func StartPostgreSQL(t testing.TB, url string) *Server {
	t.Helper()
	logger := newLogger(t)
	// Migrate here, because the server would retry a wrong URL instead of reporting it.
	ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
	defer cancel()
	if err := pgbacklog.Migrate(ctx, url, "", logger); err != nil {
		t.Fatalf("fanfaretest: migrate: %v", err)
	}
	return start(t, app.ServeConfig{PostgreSQL: app.PostgreSQLConfig{Store: pgbacklog.Config{URL: url, Logger: logger}}, Logger: logger})
}

func newLogger(t testing.TB) *slog.Logger {
	return subscriptionlog.Redacting(slog.New(slog.NewTextHandler(t.Output(), nil)))
}

func start(t testing.TB, cfg app.ServeConfig) *Server {
	t.Helper()
	cfg.GRPCAddress, cfg.HTTPAddress = "127.0.0.1:0", "127.0.0.1:0"
	cfg.Service.MaxSubscriptions = app.DefaultMaxSubscriptions
	cfg.Gateway.LoopbackOnly = true
	ready := make(chan app.Addresses, 1)
	cfg.OnReady = func(addresses app.Addresses) { ready <- addresses }

	// t.Context would end before the test's own cleanup functions, which may need the server.
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := app.Serve(ctx, cfg); err != nil {
			t.Errorf("fanfaretest: server failed: %v", err)
		}
	}()
	t.Cleanup(func() {
		cancel()
		<-stopped
	})

	var addresses app.Addresses
	select {
	case addresses = <-ready:
	case <-stopped:
		t.FailNow()
	case <-time.After(startTimeout):
		t.Fatalf("fanfaretest: server not ready after %s", startTimeout)
	}
	client, err := clientlib.Dial(addresses.GRPC)
	if err != nil {
		t.Fatalf("fanfaretest: %v", err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return &Server{Client: client, Addr: addresses.GRPC, URL: "http://" + addresses.HTTP}
}

// Package app runs the two server processes, [Serve] and [Edge]: it opens their sockets
// and stores, connects the components and shuts them down in order. It is configured by
// structs and knows nothing about flags or environment variables.
//
// This package is not part of the supported Go API and may change in any release.
package app

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/internal/gateway"
)

// MaxMessageBytes limits the size of a gRPC message received on a connection from [Dial].
// It is well above the largest frame that a server accepts.
const MaxMessageBytes = 16 << 20

// Dial returns a lazy connection to one gRPC target, or to several HOST:PORT addresses.
// The client commands, the edge and the benchmarks all connect through it. Nil creds
// means plaintext.
func Dial(targets []string, creds credentials.TransportCredentials, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	if creds == nil {
		creds = insecure.NewCredentials()
	}
	options = append([]grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		grpc.WithDisableServiceConfig(), // skips a DNS TXT query, which some DNS servers never answer
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessageBytes)),
	}, options...)
	target := "fanfare+list:///" + url.PathEscape(strings.Join(targets, ","))
	if len(targets) == 1 {
		target = targets[0]
	}
	return grpc.NewClient(target, append(clientlib.DialOptions(), options...)...)
}

// Addresses are the bound addresses of a process, as HOST:PORT or unix:///PATH. An
// address is empty if the process does not serve that protocol.
type Addresses struct{ GRPC, HTTP string }

const shutdownMessage = "shutting down; send a second signal to exit immediately"

// shutdownTimeout limits how long shutdown may take after the drain delay. The service
// waits up to 15 s for calls to finish, and the documentation promises an exit within 20
// s, so the timeout must lie between the two.
const shutdownTimeout = 19500 * time.Millisecond

var errShutdownTimeout = errors.New("shutdown timed out")

// runWithShutdownDeadline calls run and returns its result. Once ctx is canceled, run has
// drainDelay plus shutdownTimeout to return; after that, the result is
// errShutdownTimeout. The process must then exit without further cleanup, which is safe
// because the stores tolerate a crash.
func runWithShutdownDeadline(ctx context.Context, drainDelay time.Duration, run func() error) error {
	done := make(chan error, 1)
	go func() { done <- run() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	timeout := drainDelay + shutdownTimeout
	select {
	case err := <-done:
		return err
	case <-time.After(timeout):
		return fmt.Errorf("%w after %s; exiting without waiting for the remaining components", errShutdownTimeout, timeout)
	}
}

// newGateway returns a gateway that uses at most half of the process's file descriptors
// for streams. The rest are for gRPC clients and the store.
func newGateway(lis net.Listener, cfg gateway.Config, logger *slog.Logger) *gateway.Gateway {
	cfg.Logger, cfg.MaxRelayBytes, cfg.MaxWatchBytes = logger, int(cacheBytes()), int(watchBytes())
	if lis.Addr().Network() == "unix" {
		cfg.TLS = nil
	}
	if maxFiles, known := openFileLimit(); known && cmp.Or(cfg.MaxConnections, gateway.DefaultMaxConnections) > maxFiles/2 {
		log := logger.Warn
		if cfg.MaxConnections == 0 {
			log = logger.Info // the user did not choose a limit, so no warning is needed
		}
		cfg.MaxConnections = max(maxFiles/2, 1)
		log("HTTP connection limit reduced to fit the open file limit; raise it with ulimit -n",
			"connections", cfg.MaxConnections, "open_files", maxFiles)
	}
	warnIfExposed(lis.Addr(), cfg.Verifier != nil || cfg.Signer != nil, cfg.TLS != nil, logger)
	return gateway.New(lis, cfg)
}

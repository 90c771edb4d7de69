package failover

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

const (
	// Keepalive detects a frozen hub within keepaliveTime plus keepaliveTimeout. Ten
	// seconds is the shortest interval that both grpc-go and the server allow.
	keepaliveTime, keepaliveTimeout = 10 * time.Second, 5 * time.Second
	// HTTP/2 flow-control windows.
	streamWindowBytes, connWindowBytes = 64 << 10, 1 << 20
	// reconnectDelay is the time between attempts to connect to a restarting hub.
	reconnectDelay = 50 * time.Millisecond
)

// errHubConnClosed means that the hub connection was closed by a failover or by Conn.Close.
var errHubConnClosed = errors.New("hub connection closed")

// hubConn is a connection to the hub, the Fanfare server that the processes on a host
// share.
type hubConn struct {
	conn    *grpc.ClientConn
	address string
	// path is the Unix socket's path, or empty for TCP.
	path string
	dial func(context.Context) (net.Conn, error)
	// timeout bounds an attempt to connect.
	timeout time.Duration
	// restartWait is Config.RestartWait.
	restartWait time.Duration

	mu sync.Mutex // guards the fields below
	// dialErr is the error from the last dial, or nil if that dial succeeded.
	dialErr error
	// everConnected is true once a handshake has succeeded.
	everConnected bool
	// drainDetected is true if isRestarting has found the socket removed since the last handshake.
	drainDetected bool
	// restartDeadline is when calls stop waiting for a draining hub to restart.
	restartDeadline time.Time
}

// newHubConn returns a hubConn that connects lazily.
func newHubConn(cfg *Config) (*hubConn, error) {
	network, name, err := parseAddress(cfg.Hub)
	if err != nil {
		return nil, err
	}
	h := &hubConn{
		address:     cfg.Hub,
		timeout:     cfg.ConnectTimeout,
		restartWait: cfg.RestartWait,
		dial:        func(ctx context.Context) (net.Conn, error) { return (&net.Dialer{}).DialContext(ctx, network, name) },
	}
	if network == "unix" {
		h.path = name
	}
	options := append(commonOptions(cfg),
		grpc.WithAuthority("localhost"),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			conn, err := h.dial(ctx)
			h.recordDial(err)
			return conn, err
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			// This timeout includes the HTTP/2 handshake.
			MinConnectTimeout: cfg.ConnectTimeout,
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 2 * time.Second},
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveTime, Timeout: keepaliveTimeout}),
		// Stay connected while idle, so that the state of the hub is known at the next
		// call.
		grpc.WithIdleTimeout(0))
	if h.conn, err = grpc.NewClient("passthrough:///"+name, append(options, cfg.DialOptions...)...); err != nil {
		return nil, fmt.Errorf("invalid hub address %q: %w", cfg.Hub, err)
	}
	return h, nil
}

// commonOptions returns the dial options for both the hub and the local server.
func commonOptions(cfg *Config) []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(cfg.MaxMessageBytes)),
		// Dynamic window sizing sends a ping for each message. Within one host, those
		// pings account for a third of all writes and have no benefit.
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connWindowBytes),
	}
}

func (h *hubConn) recordDial(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.dialErr = err
}

// connect waits until the connection is ready. It makes at least one attempt and retries
// while the hub is restarting. It returns ctx's error, errHubConnClosed, a *permissionError or
// the connection error.
func (h *hubConn) connect(ctx context.Context) error {
	for tried := false; ; {
		state := h.conn.GetState()
		switch state {
		case connectivity.Ready:
			h.markConnected()
			return nil
		case connectivity.Shutdown:
			return errHubConnClosed
		case connectivity.TransientFailure:
			retry := h.isRestarting()
			if tried && !retry {
				return h.connectError()
			}
			if err := h.reconnect(ctx, retry); err != nil {
				return err
			}
			tried = true
			continue
		case connectivity.Idle:
			h.conn.Connect()
		case connectivity.Connecting:
		}
		tried = true
		if !h.conn.WaitForStateChange(ctx, state) {
			return ctx.Err()
		}
	}
}

// reconnect makes one connection attempt without waiting for grpc-go's backoff. If delay is
// true, it first sleeps for reconnectDelay. grpc-go does not report a failed retry; it just
// stays in TRANSIENT_FAILURE. reconnect therefore dials the address itself, and asks
// grpc-go to retry only if that dial succeeds.
func (h *hubConn) reconnect(ctx context.Context, delay bool) error {
	if delay {
		timer := time.NewTimer(reconnectDelay)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	dialCtx, cancel := context.WithTimeout(ctx, h.timeout)
	defer cancel()
	conn, err := h.dial(dialCtx)
	h.recordDial(err)
	if err != nil {
		return ctx.Err()
	}
	_ = conn.Close() // nothing was sent
	h.conn.ResetConnectBackoff()
	h.conn.WaitForStateChange(dialCtx, connectivity.TransientFailure)
	return ctx.Err()
}

func (h *hubConn) markConnected() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.everConnected, h.drainDetected = true, false
}

// beginRestartWait records that the hub is draining (shutting down gracefully).
func (h *hubConn) beginRestartWait() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.restartDeadline = time.Now().Add(h.restartWait)
}

// isRestarting reports whether calls should wait for the hub instead of failing over.
//
// A draining hub removes its socket file, possibly before any call gets a DRAINING error, but a
// crashed hub leaves the file behind. The last dial counts too, because a new hub may already have
// created the socket again. One lock covers the check and the deadline, so that concurrent calls agree.
func (h *hubConn) isRestarting() bool {
	_, statErr := os.Lstat(h.path)
	h.mu.Lock()
	defer h.mu.Unlock()
	removed := h.path != "" && errors.Is(errors.Join(statErr, h.dialErr), fs.ErrNotExist)
	if removed && h.everConnected && !h.drainDetected {
		h.drainDetected, h.restartDeadline = true, time.Now().Add(h.restartWait)
	}
	return time.Now().Before(h.restartDeadline)
}

// connectError explains why the connection failed.
func (h *hubConn) connectError() error {
	if permErr := h.permissionDenied(); permErr != nil {
		return permErr
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.dialErr == nil {
		return fmt.Errorf("hub at %s did not complete the handshake", h.address)
	}
	return fmt.Errorf("connect to hub at %s: %w", h.address, h.dialErr)
}

// permissionDenied returns an error if the last dial failed for lack of permission and no
// connection has ever succeeded.
func (h *hubConn) permissionDenied() *permissionError {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.everConnected || !errors.Is(h.dialErr, fs.ErrPermission) {
		return nil
	}
	return &permissionError{address: h.address, err: h.dialErr}
}

// permissionError means that the process lacks permission to open the hub's socket. This
// error does not trigger a failover, because failing over would hide the misconfiguration
// and make every worker open its own database connections.
type permissionError struct {
	address string
	err     error
}

func (e *permissionError) Error() string {
	return fmt.Sprintf("permission denied: uid %d cannot connect to the hub at %s (%s); run the worker as the hub's user, or grant it access to the socket and its directory",
		os.Getuid(), e.address, e.err)
}

func (e *permissionError) Unwrap() error { return e.err }

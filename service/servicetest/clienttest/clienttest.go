// Package clienttest connects Go clients to servers started with servicetest.
//
// This package is not part of the supported Go API and may change in any release.
package clienttest

import (
	"context"
	"log"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// MemoryStore is the URL of a private in-memory store.
const MemoryStore = "sqlite::memory:"

// Main runs a package's tests, stops PostgreSQL and checks for leaked goroutines.
func Main(m *testing.M) { goleak.VerifyTestMain(pgRunner{m}) }

type pgRunner struct{ m *testing.M }

func (r pgRunner) Run() int { return pgtest.Run(r.m) }

// MainWithExamples is like [Main], and also runs an in-memory server for the package's
// examples, which find its address in FANFARE_SERVER. The examples share the server, so each
// needs its own streams.
func MainWithExamples(m *testing.M) { goleak.VerifyTestMain(exampleRunner{m}) }

type exampleRunner struct{ m *testing.M }

func (r exampleRunner) Run() int {
	t := &exampleTB{}
	defer t.Close()
	require.NoError(t, os.Setenv("FANFARE_SERVER", servicetest.Start(t, MemoryStore).Addr))
	return pgtest.Run(r.m)
}

// Context returns a context that ends with the test or after [testenv.Timeout].
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// Connect returns a plaintext connection that is closed when the test ends.
func Connect(t testing.TB, addresses []string, options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	defaults := append(clientlib.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn, err := grpc.NewClient("fanfare+list:///"+strings.Join(addresses, ","), append(defaults, options...)...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// InMemory returns options for [Connect] that dial a fake server's listener. They also
// suppress keepalive pings, which a default grpc.Server would reject as too frequent.
func InMemory(listener *bufconn.Listener) []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: time.Hour}),
	}
}

// New returns a client that is connected to one replica. The client has short retry delays
// and is closed when the test ends.
func New(t testing.TB, address string, options ...clientlib.Option) *clientlib.Client {
	t.Helper()
	return FromConn(t, Connect(t, []string{address}), options...)
}

// FromConn is like [New] for an existing connection.
func FromConn(t testing.TB, conn grpc.ClientConnInterface, options ...clientlib.Option) *clientlib.Client {
	defaults := []clientlib.Option{clientlib.WithBackoff(5*time.Millisecond, 100*time.Millisecond)}
	c := clientlib.New(conn, append(defaults, options...)...)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// Stream returns the stream with the given scope in the channel "orders".
func Stream(scope string) clientlib.Stream { return clientlib.Stream{Channel: "orders", Scope: scope} }

// Frame returns a durable frame for Stream(scope).
func Frame(scope, payload string) clientlib.FrameInput {
	return clientlib.FrameInput{Stream: Stream(scope), Payload: []byte(payload)}
}

// Ephemeral returns an ephemeral frame for Stream(scope).
func Ephemeral(scope, payload string) clientlib.FrameInput {
	return clientlib.FrameInput{Stream: Stream(scope), Payload: []byte(payload), Ephemeral: true}
}

// Publish publishes durable frames to Stream(scope) and returns the last position.
func Publish(t testing.TB, c *clientlib.Client, scope string, payloads ...string) (last clientlib.Position) {
	t.Helper()
	for _, payload := range payloads {
		last = PublishFrame(t, c, Frame(scope, payload))
	}
	return last
}

// PublishFrame publishes one frame and returns its position.
func PublishFrame(t testing.TB, c *clientlib.Client, frame clientlib.FrameInput) clientlib.Position {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	published, err := c.Publish(ctx, frame)
	require.NoError(t, err)
	return published.Position
}

// CloseStream closes Stream(scope).
func CloseStream(t testing.TB, r *servicetest.Replica, scope string) {
	t.Helper()
	_, err := r.Client.CloseStream(Context(t), &fanfarev1.CloseStreamRequest{Channel: Stream(scope).Channel, Scope: scope})
	require.NoError(t, err)
}

// Cluster runs two replicas. Each is behind a proxy, so that clients can keep using the
// same address when a replica is replaced. The replicas' backlog limit is large enough to
// retain every frame of a test.
type Cluster struct {
	Proxies [2]*pgtest.ProxyServer

	t        testing.TB
	storeURL string
	replicas [2]*servicetest.Replica
}

// StartCluster starts a cluster that runs until the test ends.
func StartCluster(t testing.TB, storeURL string) *Cluster {
	c := &Cluster{t: t, storeURL: storeURL}
	for i := range c.replicas {
		c.replicas[i] = c.startReplica()
		c.Proxies[i] = pgtest.Proxy(t, c.replicas[i].Addr)
	}
	return c
}

func (c *Cluster) startReplica() *servicetest.Replica {
	return servicetest.Start(c.t, c.storeURL, func(cfg *servicetest.Config) {
		backlog := int64(1_000_000)
		cfg.Backlog = &backlog
		cfg.Service.DrainDelay, cfg.Service.DrainGrace = 10*time.Millisecond, 500*time.Millisecond
	})
}

// Connect returns a connection that balances across both replicas.
func (c *Cluster) Connect() *grpc.ClientConn {
	return Connect(c.t, []string{c.Proxies[0].Addr(), c.Proxies[1].Addr()})
}

// Crash stops replica i abruptly and replaces it.
func (c *Cluster) Crash(i int) {
	old := c.replicas[i]
	c.replicas[i] = c.startReplica()
	c.Proxies[i].SetTarget(c.t, c.replicas[i].Addr)
	require.NoError(c.t, old.Stop())
}

// Drain stops replica i gracefully and replaces it.
func (c *Cluster) Drain(i int) {
	// Once the replica stops, another test's server could take over its port. Refuse
	// connections until the proxy points to the replacement.
	c.Proxies[i].Refuse()
	require.NoError(c.t, c.replicas[i].Drain(c.t.Context()))
	c.Crash(i) // starts the replacement
	c.Proxies[i].Restore()
}

// exampleTB implements enough of testing.TB to start a server outside a test.
// Failures panic.
type exampleTB struct {
	testing.TB
	cleanups []func()
}

// Helper does nothing.
func (*exampleTB) Helper() {}

// Name returns "Example".
func (*exampleTB) Name() string { return "Example" }

// Context returns context.Background().
func (*exampleTB) Context() context.Context { return context.Background() }

// Fatalf panics.
func (*exampleTB) Fatalf(format string, args ...any) { log.Panicf(format, args...) }

// Errorf panics.
func (*exampleTB) Errorf(format string, args ...any) { log.Panicf(format, args...) }

// Cleanup registers f to be called by Close.
func (t *exampleTB) Cleanup(f func()) { t.cleanups = append(t.cleanups, f) }

// Close calls the registered cleanups in reverse order.
func (t *exampleTB) Close() {
	for _, f := range slices.Backward(t.cleanups) {
		f()
	}
}

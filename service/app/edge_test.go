package app

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/test/bufconn"
)

func TestEdgeServiceConfig_BacksOffWhenReplicaKeepsClosingConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const stableReplica, closingReplica = "192.0.2.1:1", "192.0.2.2:1"
		server, listener := grpc.NewServer(), bufconn.Listen(4<<10)
		healthgrpc.RegisterHealthServer(server, health.NewServer())
		go func() { _ = server.Serve(listener) }()
		defer server.Stop()

		var dials atomic.Int64
		dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := listener.DialContext(ctx)
			if err == nil && address == closingReplica {
				dials.Add(1)
				time.AfterFunc(50*time.Millisecond, func() { _ = conn.Close() })
			}
			return conn, err
		})
		conn, err := Dial([]string{stableReplica, closingReplica}, nil, grpc.WithDefaultServiceConfig(edgeServiceConfig), dialer)
		require.NoError(t, err)
		defer conn.Close()
		conn.Connect()

		time.Sleep(10 * time.Second)
		// The backoff allows 8 or 9 dials, depending on jitter. Without it there would be 200.
		require.InDelta(t, 9, dials.Load(), 4)
	})
}

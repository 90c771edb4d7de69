//go:build e2e

package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// BenchmarkFlowControl measures the server's CPU time per delivery for two kinds of HTTP/2
// flow-control window: clientlib's static windows and grpc-go's dynamic windows. Each
// subscriber has its own connection.
func BenchmarkFlowControl(b *testing.B) {
	const subscribers, frames = 200, 20
	server, address := serveInMemory(b)
	dialOptionsByWindowKind := map[string][]grpc.DialOption{"static": clientlib.DialOptions(), "dynamic": nil}
	subscriptions := map[string][]*clientlib.Subscription{}
	for windowKind, options := range dialOptionsByWindowKind {
		for range subscribers {
			conn, err := grpc.NewClient(address, append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
			require.NoError(b, err)
			b.Cleanup(func() { _ = conn.Close() })
			s := clienttest.FromConn(b, conn).Subscribe(b.Context(), clienttest.Stream(windowKind), clientlib.Oldest())
			awaitEvent[*clientlib.CaughtUp](b, s)
			subscriptions[windowKind] = append(subscriptions[windowKind], s)
		}
	}
	serverCPU := func() time.Duration {
		usage, err := bench.ReadUsage(server.PID())
		require.NoError(b, err)
		return usage.CPU
	}
	publisher, cpu := clienttest.New(b, address), map[string]time.Duration{}
	for b.Loop() {
		for windowKind := range dialOptionsByWindowKind {
			cpuBefore := serverCPU()
			for range frames {
				_, err := publisher.Publish(b.Context(), clientlib.FrameInput{Stream: clienttest.Stream(windowKind), Payload: make([]byte, 200)})
				require.NoError(b, err)
				awaitEvent[*clientlib.Frame](b, subscriptions[windowKind]...)
			}
			cpu[windowKind] += serverCPU() - cpuBefore
		}
	}
	for windowKind, total := range cpu {
		b.ReportMetric(float64(total.Microseconds())/float64(b.N*subscribers*frames), windowKind+"-µs/delivery")
	}
	b.ReportMetric(float64(cpu["static"])/float64(cpu["dynamic"]), "static/dynamic")
}

// awaitEvent skips to the next event of type E on each subscription.
func awaitEvent[E clientlib.Event](b *testing.B, subscriptions ...*clientlib.Subscription) {
	for _, s := range subscriptions {
		for found := false; !found; {
			event, err := s.Next(b.Context())
			require.NoError(b, err)
			_, found = event.(E)
		}
	}
}

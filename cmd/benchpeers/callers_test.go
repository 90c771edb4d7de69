//go:build linux

package benchpeers

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/clientlib"
)

// BenchmarkCallers shows how the publish rate of the Go client grows with its concurrent callers.
// All servers run side by side and take turns, because a machine's speed drifts.
func BenchmarkCallers(b *testing.B) {
	skipUnlessComparingPeers(b)
	plain := startFanfare(b, fanfarePath())
	// With any dial option, the client makes one RPC for each call.
	ungrouped := plain
	ungrouped.client = dial(b, plain.grpcAddr, clientlib.WithDialOptions(grpc.EmptyDialOption{}))
	s := newSecurity(b)
	secured := startReplica(b, fanfarePath(), startPostgreSQL(b), "--tls-cert-file", s.Cert, "--tls-key-file", s.Key,
		"--jwt-secret-file", writeConfig(b, "secret", jwtSecret), "--quota-calls", "10000", "--quota-publish-rate", "1000000000")
	token := signToken(0, "fanfare", map[string]any{"publish": []map[string]string{{"channel": "bench", "scope": "*"}}})
	secured.client = dial(b, secured.grpcAddr, clientlib.WithTLS(s.client), clientlib.WithToken(token))
	systems := []struct {
		name string
		server
	}{
		{"Publish", plain.overGRPC()},
		{"Publish, TLS and a token", secured.overGRPC()},
		{"Publish, one RPC each", ungrouped.overGRPC()},
		{"Shared Publisher", plain.withSharedPublisher(b)},
		{"JetStream, 3 nodes, sync always", jetStreamCluster(withoutIDs)(b)},
	}
	sizes := []int{1, 32, 64, callers, 4096}
	rates := map[[2]int][]float64{}
	for _, system := range systems {
		warmUp(b, system.publish)
	}
	for range *rounds {
		for _, size := range sizes {
			for i, system := range systems {
				rates[[2]int{i, size}] = append(rates[[2]int{i, size}], publishRate(b, system.publish, workload{size, streams, smallPayload}, *duration))
			}
		}
	}
	require.NotEmpty(b, rates, "-rounds")
	fmt.Print("\nMedian publishes per second, by the number of callers:\n\n")
	for i, system := range systems {
		fmt.Printf("%-32s", system.name)
		for _, size := range sizes {
			fmt.Printf(" %5d: %-7s", size, withCommas(int(quantile(rates[[2]int{i, size}], 0.5))))
		}
		fmt.Println()
	}
}

//go:build linux

package benchpeers

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
)

// BenchmarkBaselineOverhead looks for differences of a few percent from the build in -baseline, with
// authentication on. The builds run side by side, and take turns for many short samples.
func BenchmarkBaselineOverhead(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	replicas := [2]replica{startWithTokens(b, fanfarePath()), startWithTokens(b, *baseline)}
	report := "| Cost | Current | Baseline | Median ratio | Quartiles |\n|---|--:|--:|--:|--:|\n"
	compare := func(name string, n int, prepare func(*testing.B, replica) (sample func(i int) float64)) {
		b.Run(name, func(b *testing.B) {
			sample := [2]func(int) float64{prepare(b, replicas[0]), prepare(b, replicas[1])}
			samples := takeTurns(n**rounds, func(build, i int) float64 { return sample[build](i) })
			var ratios []float64
			for i, ours := range samples[0] {
				ratios = append(ratios, ours/samples[1][i])
			}
			report += fmt.Sprintf("| %s | %.4g | %.4g | %.3f | %.2f to %.2f |\n", name, quantile(samples[0], 0.5),
				quantile(samples[1], 0.5), quantile(ratios, 0.5), quantile(ratios, 0.25), quantile(ratios, 0.75))
		})
	}
	microsEach := func(b *testing.B, publish publishFunc, w workload) func(int) float64 {
		return func(int) float64 { return 1e6 / publishRate(b, publish, w, *duration/5) }
	}
	publishing := func(name string, w workload, publisher func(*testing.B, replica) server) {
		compare(name+", µs", 15, func(b *testing.B, r replica) func(int) float64 {
			publish := publisher(b, r).publish
			warmUp(b, publish)
			return microsEach(b, publish, w)
		})
	}
	statement := func(name, setup, sql string) {
		compare(name+", µs", 15, func(b *testing.B, r replica) func(int) float64 {
			conn := pgtest.Dial(b, r.db.URL("postgres"))
			pgtest.Exec(b, conn, setup)
			return microsEach(b, func(ctx context.Context, _ string, _ []byte) error {
				_, err := conn.Exec(ctx, sql)
				return err
			}, singleCaller)
		})
	}
	const table = "create table %[1]s as select 1 as id, 7 as tenant, 0 as cents; alter table %[1]s add primary key (id);"
	statement("Update with signals", fmt.Sprintf(table, "a")+"select fanfare.stream_table('a', 'a', '{tenant}')", "update a set cents = cents + 1")
	statement("Update with rows", fmt.Sprintf(table, "b")+"select fanfare.stream_table('b', 'b', '{tenant}', '{cents}')", "update b set cents = cents + 1")
	statement("SQL send", "", "select fanfare.send('sent', '', 'x')")
	statement("SQL publish", "", "select fanfare.publish('published', '', 'x')")
	b.Run("Idle traffic", func(b *testing.B) {
		time.Sleep(20 * time.Second) // lets retention catch up
		before := [2]float64{bytesMoved(b, replicas[0].pids[0]), bytesMoved(b, replicas[1].pids[0])}
		time.Sleep(time.Minute)
		ours, theirs := bytesMoved(b, replicas[0].pids[0])-before[0], bytesMoved(b, replicas[1].pids[0])-before[1]
		report += fmt.Sprintf("| Idle traffic, bytes a minute | %.0f | %.0f | %.3f | |\n", ours, theirs, ours/theirs)
	})
	compare("Idle latency, ms", 500, func(b *testing.B, r replica) func(int) float64 {
		single := newAudience(b, r.overGRPC(), "latency")
		single.grow(1)
		return func(int) float64 { return single.idleLatencyMillis() }
	})
	for _, c := range []cachedReplay{{frames: history, payloadBytes: smallPayload}, {frames: history, payloadBytes: replayPayload}} {
		compare(fmt.Sprintf("Replay of %d B, ms", c.payloadBytes), 15, func(b *testing.B, r replica) func(int) float64 {
			return func(i int) float64 {
				stream := fmt.Sprint("replay", c.payloadBytes, "-", i)
				c.publish(b, r, stream)
				time.Sleep(50 * time.Millisecond) // lets the server become idle
				return timeReplay(b, r.overGRPC(), stream, c.frames)
			}
		})
	}
	unary := func(_ *testing.B, r replica) server { return r.overGRPC() }
	publishing("Publish, 1 caller", singleCaller, unary)
	publishing("Publish, 512 callers, one RPC each", smallMessages, unary)
	publishing("Shared Publisher", smallMessages, func(b *testing.B, r replica) server { return r.withSharedPublisher(b) })
	fmt.Printf("\n%s\n", report)
}

// startWithTokens starts a replica that requires tokens. Its client makes one RPC for each call.
func startWithTokens(b *testing.B, path string) replica {
	r := startReplica(b, path, startPostgreSQL(b), "--jwt-secret-file", writeConfig(b, "secret", jwtSecret),
		"--quota-calls", "10000", "--quota-publish-rate", "1000000000")
	all := []map[string]string{{"channel": "bench", "scope": "*"}}
	token := clientlib.WithToken(signToken(0, "fanfare", map[string]any{"publish": all, "subscribe": all}))
	r.client = dial(b, r.grpcAddr, token, clientlib.WithDialOptions(grpc.EmptyDialOption{}))
	r.subscriberOptions = []clientlib.Option{token}
	return r
}

// bytesMoved returns the bytes that a process has read and written. An idle replica talks only to its database.
func bytesMoved(b *testing.B, pid int) float64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	require.NoError(b, err)
	var read, written float64
	_, err = fmt.Sscanf(string(text), "rchar: %f\nwchar: %f", &read, &written)
	require.NoError(b, err)
	return read + written
}

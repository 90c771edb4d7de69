//go:build linux

package benchpeers

import (
	"fmt"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// cachedReplay is a replay of a stream that is in the database's memory, but not in the replica's.
type cachedReplay struct {
	name                 string
	frames, payloadBytes int
	overSSE, pooled      bool
}

// BenchmarkBaselineReplay compares the time and the database's CPU time that cached replays take
// with this build and with the one in -baseline. The builds run side by side and take turns.
func BenchmarkBaselineReplay(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	report := "| Cached replay | Time | Baseline | Ratio | Database CPU | Baseline | Ratio |\n|---|--:|--:|--:|--:|--:|--:|\n"
	for _, c := range []cachedReplay{
		{name: "200 B, gRPC", frames: history, payloadBytes: smallPayload},
		{name: "200 B, SSE", frames: history, payloadBytes: smallPayload, overSSE: true},
		{name: "10 KB, gRPC", frames: history, payloadBytes: replayPayload},
		{name: "10 KB, SSE", frames: history, payloadBytes: replayPayload, overSSE: true},
		{name: "200 B, PgBouncer", frames: history, payloadBytes: smallPayload, pooled: true},
		{name: "10 KB, PgBouncer", frames: history, payloadBytes: replayPayload, pooled: true},
		{name: "100,000 of 200 B", frames: 100_000, payloadBytes: smallPayload},
	} {
		b.Run(c.name, func(b *testing.B) {
			elapsed, cpu := c.compare(b)
			report += "| " + c.name + " |"
			for _, samples := range [][2][]float64{elapsed, cpu} {
				var ratios []float64 // of neighboring samples, because the machine's speed drifts
				for i, ours := range samples[0] {
					ratios = append(ratios, ours/samples[1][i])
				}
				report += fmt.Sprintf(" %.1f ms | %.1f ms | %.2f |", quantile(samples[0], 0.5), quantile(samples[1], 0.5), quantile(ratios, 0.5))
			}
			report += "\n"
		})
	}
	fmt.Printf("\n%s\n", report)
}

// compare returns the milliseconds of each replay, first for this build and then for the baseline.
// Each build replays each stream once.
func (c cachedReplay) compare(b *testing.B) (elapsed, cpu [2][]float64) {
	n := *rounds * 20
	if c.frames > history {
		n = *rounds * 3
	}
	var replicas [2]replica
	for build, path := range []string{fanfarePath(), *baseline} {
		db := startMigratedPostgreSQL(b, path)
		flags := []string{"--backlog", fmt.Sprint(c.frames)}
		if c.pooled {
			flags = append(flags, "--store", startPgBouncer(b, db), "--listen-store", db.URL("postgres"))
		}
		replicas[build] = startReplica(b, path, db, flags...)
		for i := range n {
			c.publish(b, replicas[build], streamName(i))
		}
		pgtest.Exec(b, pgtest.Dial(b, db.URL("postgres")), "vacuum analyze")
	}
	elapsed = takeTurns(n, func(build, i int) float64 {
		s := neighbor{overSSE: c.overSSE}.transport(replicas[build])
		time.Sleep(20 * time.Millisecond) // lets the servers become idle
		cpuUsed := startCPUTimer(b, []int{replicas[build].db.PID()})
		defer func() { cpu[build] = append(cpu[build], cpuUsed().Seconds()*1000) }()
		return timeReplay(b, s, streamName(i), c.frames)
	})
	return elapsed, cpu
}

func (c cachedReplay) publish(b *testing.B, r replica, stream string) {
	var frames []clientlib.FrameInput
	for i := range c.frames {
		frames = append(frames, frameInput(stream, payload(i, c.payloadBytes)))
	}
	for batch := range slices.Chunk(frames, 250) {
		_, err := r.client.PublishBatch(b.Context(), batch)
		require.NoError(b, err)
	}
}

// startPgBouncer returns the URL of a pooler in transaction mode, behind which each query is planned anew.
func startPgBouncer(b *testing.B, db *pgtest.Server) string {
	target := pgtest.Dial(b, db.URL("postgres")).Config()
	address := testenv.FreeAddress(b)
	host, port, _ := net.SplitHostPort(address)
	var user string
	if os.Geteuid() == 0 {
		user = "user = nobody" // PgBouncer refuses to run as root
	}
	launch(b, address, *pgbouncerPath, writeConfig(b, "pgbouncer.ini", `[databases]
postgres = host=%s port=%d user=%s
[pgbouncer]
listen_addr = %s
listen_port = %s
unix_socket_dir =
auth_type = any
pool_mode = transaction
%s
`, target.Host, target.Port, target.User, host, port, user))
	return fmt.Sprintf("postgres://%s@%s/postgres?sslmode=disable", target.User, address)
}

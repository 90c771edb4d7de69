package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
)

const defaultConnections = 64

type publishOptions struct {
	mode     string
	database string
	callers  int
	// connections is the pool size in row-notify mode.
	connections int
	streams     int
	bytes       int
	duration    time.Duration
	newStreams  bool
	rows        int
}

func publishCommand() *cobra.Command {
	var o publishOptions
	cmd := jsonCommand("publish", "Store frames without Fanfare, with or without NOTIFY", o.run)
	cmd.Flags().StringVar(&o.mode, "mode", "row-notify", "\"row-notify\" (one row and NOTIFY per transaction) or \"rows\" (batches, no NOTIFY)")
	addDatabaseFlag(cmd, &o.database)
	cmd.Flags().IntVar(&o.callers, "callers", 64, "number of concurrent publishers")
	cmd.Flags().IntVar(&o.connections, "connections", defaultConnections, "maximum connections with --mode=row-notify")
	cmd.Flags().IntVar(&o.streams, "streams", 1000, "number of streams, used round-robin")
	cmd.Flags().IntVar(&o.bytes, "bytes", 200, "payload size in bytes")
	cmd.Flags().DurationVar(&o.duration, "time", 3*time.Second, "how long to publish")
	cmd.Flags().BoolVar(&o.newStreams, "new-streams", false, "publish every frame to a new stream")
	cmd.Flags().IntVar(&o.rows, "rows", 512, "maximum rows per transaction with --mode=rows")
	return cmd
}

func (o *publishOptions) run(ctx context.Context) (stats publishStats, err error) {
	if o.callers < 1 || o.connections < 1 || o.streams < 1 || o.rows < 1 || o.bytes < 0 {
		return stats, errors.New("--callers, --connections, --streams and --rows must be positive and --bytes must not be negative")
	}
	publish := o.publishWithNotify
	switch o.mode {
	case "row-notify":
	case "rows":
		publish = o.publishInBatches
	default:
		return stats, fmt.Errorf("invalid --mode %q: must be \"row-notify\" or \"rows\"", o.mode)
	}
	s, err := newTempSchema(ctx, o.database)
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, s.drop(ctx)) }()
	return publish(ctx, s)
}

// keyGenerator assigns stream IDs and sequences. It is safe for concurrent use.
type keyGenerator struct {
	streams int64 // 0 means a new stream for every frame
	next    atomic.Int64
}

func (o *publishOptions) newKeyGenerator() *keyGenerator {
	if o.newStreams {
		return &keyGenerator{}
	}
	return &keyGenerator{streams: int64(o.streams)}
}

// nextKey returns the primary key of the next row.
func (g *keyGenerator) nextKey() (stream, sequence int64) {
	i := g.next.Add(1) - 1
	if g.streams == 0 {
		return scrambleID(i), 1
	}
	return scrambleID(i % g.streams), i/g.streams + 1
}

// scrambleID maps i to a unique pseudorandom 62-bit ID by multiplying it by a large odd
// constant. This spreads inserts across the index, as Fanfare's random stream IDs do.
func scrambleID(i int64) int64 { return i * 0x1e3779b97f4a7c15 & (1<<62 - 1) }

// publishWithNotify publishes one frame per transaction. It also opens a LISTEN
// connection, because NOTIFY is unrealistically cheap without a listener.
func (o *publishOptions) publishWithNotify(ctx context.Context, s *tempSchema) (stats publishStats, err error) {
	config, err := pgxpool.ParseConfig(s.url)
	if err != nil {
		return stats, err
	}
	config.MaxConns = int32(min(o.callers, o.connections))
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return stats, err
	}
	defer pool.Close()
	notifications, err := listen(ctx, s.url, s.notifyChannel(), func(*pgconn.Notification) {})
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, notifications.close(ctx)) }()

	insert, keys, payload := s.insertAndNotifySQL(), o.newKeyGenerator(), make([]byte, o.bytes)
	publish := func(ctx context.Context, db executor) error {
		stream, sequence := keys.nextKey()
		_, err := db.Exec(ctx, insert, stream, sequence, payload, placeholderOrigin)
		return err
	}
	if err := warmUpPool(ctx, pool, publish); err != nil {
		return stats, err
	}
	stats, err = measurePublishes(ctx, o.duration, o.callers, func(ctx context.Context) error { return publish(ctx, pool) })
	if err != nil {
		return stats, err
	}
	return stats, notifications.await(ctx, int(keys.next.Load()))
}

// executor is a pool or one of its connections.
type executor interface {
	Exec(ctx context.Context, sql string, arguments ...any) (pgconn.CommandTag, error)
}

// warmUpPool publishes once on every connection, so that connecting and preparing the
// statement are not measured.
func warmUpPool(ctx context.Context, pool *pgxpool.Pool, publish func(context.Context, executor) error) error {
	for range pool.Config().MaxConns {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return err
		}
		defer conn.Release()
		if err := publish(ctx, conn); err != nil {
			return err
		}
	}
	return nil
}

// publishInBatches inserts batches of rows on a single connection, one batch per
// transaction.
// A batch has one row per simulated caller, up to --rows.
func (o *publishOptions) publishInBatches(ctx context.Context, s *tempSchema) (stats publishStats, err error) {
	conn, err := pgx.Connect(ctx, s.url)
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()

	insert, keys := s.insertBatchSQL(), o.newKeyGenerator()
	batchRows := min(o.rows, o.callers)
	streams, sequences, payloads := make([]int64, batchRows), make([]int64, batchRows), make([][]byte, batchRows)
	for i := range payloads {
		payloads[i] = make([]byte, o.bytes)
	}
	insertBatch := func(ctx context.Context) error {
		for i := range batchRows {
			streams[i], sequences[i] = keys.nextKey()
		}
		_, err := conn.Exec(ctx, insert, streams, sequences, payloads, placeholderOrigin)
		return err
	}
	// Insert two warm-up batches, so that preparing the statement is not measured.
	if err := errors.Join(insertBatch(ctx), insertBatch(ctx)); err != nil {
		return stats, err
	}
	stats, err = measurePublishes(ctx, o.duration, 1, insertBatch)
	stats.Publishes *= batchRows
	stats.PerSecond *= float64(batchRows)
	return stats, err
}

// measurePublishes calls publish in concurrent loops for the given duration, and returns
// the throughput and latency.
func measurePublishes(ctx context.Context, duration time.Duration, callers int, publish func(context.Context) error) (publishStats, error) {
	latencies := make([][]time.Duration, callers)
	startedAt := time.Now()
	end := startedAt.Add(duration)
	group, ctx := errgroup.WithContext(ctx)
	for caller := range callers {
		group.Go(func() error {
			for callStart := startedAt; callStart.Before(end); {
				if err := publish(ctx); err != nil {
					return err
				}
				callEnd := time.Now()
				latencies[caller] = append(latencies[caller], callEnd.Sub(callStart))
				callStart = callEnd
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return publishStats{}, err
	}
	elapsed := time.Since(startedAt)
	allLatencies := slices.Concat(latencies...)
	return newPublishStats(len(allLatencies), elapsed, allLatencies), nil
}

type latencyOptions struct {
	database string
	rate     int
	bytes    int
	duration time.Duration
}

func latencyCommand() *cobra.Command {
	var o latencyOptions
	cmd := jsonCommand("latency", "Measure latency from INSERT with NOTIFY to a listening connection", o.run)
	addDatabaseFlag(cmd, &o.database)
	cmd.Flags().IntVar(&o.rate, "rate", 50, "frames per second")
	cmd.Flags().IntVar(&o.bytes, "bytes", 200, "payload size in bytes")
	cmd.Flags().DurationVar(&o.duration, "time", 3*time.Second, "how long to publish")
	return cmd
}

func (o *latencyOptions) run(ctx context.Context) (stats publishStats, err error) {
	if o.rate < 1 || o.bytes < 0 {
		return stats, errors.New("--rate must be positive and --bytes must not be negative")
	}
	s, err := newTempSchema(ctx, o.database)
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, s.drop(ctx)) }()
	conn, err := pgx.Connect(ctx, o.database)
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, conn.Close(context.WithoutCancel(ctx))) }()
	arrivalTimes := make(map[int]time.Time) // by sequence
	notifications, err := listen(ctx, s.url, s.notifyChannel(), func(n *pgconn.Notification) {
		if sequence, err := parseSequence(n.Payload); err == nil {
			arrivalTimes[sequence] = time.Now()
		}
	})
	if err != nil {
		return stats, err
	}
	defer func() { err = errors.Join(err, notifications.close(ctx)) }()

	insert, payload := s.insertAndNotifySQL(), make([]byte, o.bytes)
	if _, err := conn.Exec(ctx, insert, scrambleID(1), 0, payload, placeholderOrigin); err != nil { // a warm-up frame prepares the statement
		return stats, err
	}
	var sentAt []time.Time // sentAt[i] is for the frame with sequence i+1
	interval := time.Second / time.Duration(o.rate)
	startedAt := time.Now()
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for range max(1, int(o.duration/interval)) {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return stats, context.Cause(ctx)
		}
		sentAt = append(sentAt, time.Now())
		if _, err := conn.Exec(ctx, insert, scrambleID(1), len(sentAt), payload, placeholderOrigin); err != nil {
			return stats, err
		}
	}
	elapsed := time.Since(startedAt)
	if err := notifications.await(ctx, len(sentAt)+1); err != nil { // +1 for the warm-up frame
		return stats, err
	}
	var latencies []time.Duration
	for i, sendTime := range sentAt {
		arrival, ok := arrivalTimes[i+1]
		if !ok {
			return stats, fmt.Errorf("no notification for frame %d", i+1)
		}
		latencies = append(latencies, arrival.Sub(sendTime))
	}
	return newPublishStats(len(sentAt), elapsed, latencies), nil
}

// parseSequence returns the sequence number in a notification sent by insertAndNotifySQL.
func parseSequence(payload string) (int, error) {
	_, rest, _ := strings.Cut(payload, "\t")
	sequence, _, _ := strings.Cut(rest, "\t")
	return strconv.Atoi(sequence)
}

// publishStats is the output of the publish and latency commands.
type publishStats struct {
	Publishes int     `json:"publishes"`
	Seconds   float64 `json:"seconds"`
	PerSecond float64 `json:"per_second"`
	// P50 and P99 are latencies in microseconds.
	P50 float64 `json:"p50_us"`
	P99 float64 `json:"p99_us"`
}

// newPublishStats summarizes a run. It sorts latencies in place.
func newPublishStats(publishes int, elapsed time.Duration, latencies []time.Duration) publishStats {
	slices.Sort(latencies)
	return publishStats{
		Publishes: publishes,
		Seconds:   elapsed.Seconds(),
		PerSecond: float64(publishes) / elapsed.Seconds(),
		P50:       microseconds(quantile(latencies, 0.5)),
		P99:       microseconds(quantile(latencies, 0.99)),
	}
}

// quantile returns the nearest-rank q-quantile, or 0 for an empty slice.
func quantile(sorted []time.Duration, q float64) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[max(0, int(math.Ceil(q*float64(len(sorted))))-1)]
}

func microseconds(d time.Duration) float64 { return float64(d) / float64(time.Microsecond) }

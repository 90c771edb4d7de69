package bench

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func replayScenario() Scenario {
	return Scenario{
		Name:  "replay",
		Short: "time to replay a stream's backlog",
		Cases: []Case{{
			Name: "10000-frames", Short: "10,000 frames to one subscriber",
			Sizes: Sizes{Frames: 10_000, Bytes: 200, Subscribers: 1, Connections: 1},
			Run:   runReplay,
		}},
	}
}

// sqlBaselineLabel names the replay baseline in the report. The baseline is measured by
// benchref, a separate program that reads the same frames directly from PostgreSQL.
const sqlBaselineLabel = "bare SELECT through pgx"

// replayResult is the result of one replay. benchref prints it as JSON.
type replayResult struct {
	Seconds float64 `json:"seconds"`
}

// replaysPerRound is the number of replays in one round. Only the fastest is reported,
// because a brief load spike can slow down an entire replay.
const replaysPerRound = 3

// maxReplayRatio is the target for the replay time, as a multiple of the baseline's time.
const maxReplayRatio = 2

func runReplay(ctx context.Context, r *Run) error {
	// Each replay uses a different stream, so that the server cannot answer from its
	// cache. One extra stream is replayed first to warm up the database connections.
	scopes := r.Rounds*replaysPerRound + 1
	server, channel, err := r.prefilledServer(ctx, scopes)
	if err != nil {
		return err
	}
	if err := server.warmUpBacklogs(ctx, channel, scopes); err != nil {
		return err
	}
	if _, err := replayOnce(ctx, r, server, channel, scopes-1); err != nil {
		return err
	}
	nextScope, referenceRound := 0, 0
	variants := []Variant[replayResult]{{Fanfare, func(ctx context.Context) (best replayResult, err error) {
		for try := range replaysPerRound {
			result, err := replayOnce(ctx, r, server, channel, nextScope)
			if err != nil {
				return best, err
			}
			if nextScope++; try == 0 || result.Seconds < best.Seconds {
				best = result
			}
		}
		return best, nil
	}}}
	if r.canRunSQLBaseline() {
		variants = append(variants, Variant[replayResult]{sqlBaselineLabel, func(ctx context.Context) (best replayResult, err error) {
			scope := strconv.Itoa(referenceRound * replaysPerRound)
			referenceRound++
			err = r.RunReference(ctx, &best, "replay", "--database", r.Database, "--schema", Schema, "--channel", channel,
				"--scope", scope, "--frames", strconv.Itoa(r.Sizes.Frames), "--repeat", strconv.Itoa(replaysPerRound))
			return best, err
		}})
	}
	results, err := MeasureRounds(ctx, r, variants...)
	if err != nil {
		return err
	}
	milliseconds := func(a replayResult) float64 { return a.Seconds * 1000 }
	return r.ReportMetric(Metric{
		Name: "replay of " + strconv.Itoa(r.Sizes.Frames) + " frames", Unit: "ms", Values: results.Values(Fanfare, milliseconds),
		ComparedWith: sqlBaselineLabel, References: results.Values(sqlBaselineLabel, milliseconds), Target: AtMost(maxReplayRatio),
	})
}

// replayOnce measures the time until all subscribers have replayed a stream.
func replayOnce(ctx context.Context, r *Run, server *Server, channel string, scope int) (replayResult, error) {
	group, err := subscribeAll(ctx, server, r.Sizes.Connections, r.Sizes.Subscribers, uint64(r.Sizes.Frames), fromOldestRequestBuilder(channel, strconv.Itoa(scope)))
	if err := cmp.Or(err, group.close()); err != nil {
		return replayResult{}, err
	}
	return replayResult{group.finishedAt.Sub(group.startedAt).Seconds()}, nil
}

// warmUpBacklogs reads every stream once without subscribing. The first read of new rows
// is slower because PostgreSQL sets their hint bits, and the benchmark should not include
// that cost.
func (s *Server) warmUpBacklogs(ctx context.Context, channel string, scopes int) error {
	client, closeClient, err := s.client()
	if err != nil {
		return err
	}
	defer closeClient()
	for i := range scopes {
		request := &fanfarev1.ReadFramesRequest{Channel: channel, Scope: strconv.Itoa(i)}
		for {
			page, err := client.ReadFrames(ctx, request)
			if err != nil {
				return fmt.Errorf("warm up backlog: %w", err)
			}
			if len(page.GetFrames()) == 0 {
				break
			}
			request.After = page.GetNext()
		}
	}
	return nil
}

// fromOldestRequestBuilder returns a function that builds the request for subscriber i.
// Subscribers start at the oldest frame and are assigned to scopes round-robin.
func fromOldestRequestBuilder(channel string, scopes ...string) func(int) *fanfarev1.SubscribeRequest {
	return func(i int) *fanfarev1.SubscribeRequest {
		return &fanfarev1.SubscribeRequest{Channel: channel, Scope: scopes[i%len(scopes)], Start: &fanfarev1.SubscribeRequest_Oldest{Oldest: true}}
	}
}

func stormScenario() Scenario {
	return Scenario{
		Name:  "storm",
		Short: "recovery time when all subscribers reconnect after a restart",
		Cases: []Case{
			{
				Name: "many-streams", Short: "10,000 subscribers on separate streams, 5 frames each to replay",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Streams: 10_000, Frames: 5, Bytes: 200},
				Run:   stormRunner("bare grpc-go, no replay", false), NeedsFreshServer: true,
			},
			{
				Name: "one-stream", Short: "10,000 subscribers of one stream with 1,000 frames to replay",
				Sizes: Sizes{Subscribers: 10_000, Connections: 100, Streams: 1, Frames: 1000, Bytes: 200},
				Run:   stormRunner("bare grpc-go, same replay", true), NeedsFreshServer: true,
			},
		},
	}
}

// maxStormRatio is the target for the recovery time after a reconnect storm, as a multiple
// of the recovery time of the reference server, a bare grpc-go server that serves as the
// baseline.
const maxStormRatio = 1.5

// maxStormQueries is the target for the number of backlog reads in one round.
const maxStormQueries = 40

// stormResult is the result of one round.
type stormResult struct {
	seconds, cpuSeconds float64
	// queries is the number of backlog reads, or nil if unavailable.
	queries *int64
}

// stormRunner returns a Case.Run that measures the time until all subscribers have
// caught up. If referenceReplays is true, the reference server replays the same frames.
func stormRunner(referenceName string, referenceReplays bool) func(context.Context, *Run) error {
	return func(ctx context.Context, r *Run) error {
		server, channel, err := r.prefilledServer(ctx, r.Sizes.Streams)
		if err != nil {
			return err
		}
		variants := []Variant[stormResult]{{Fanfare, func(ctx context.Context) (stormResult, error) {
			if err := server.Restart(ctx); err != nil {
				return stormResult{}, err
			}
			return measureStormRound(ctx, r, server, channel, r.Sizes.Frames, true)
		}}}
		if r.Reference != "" {
			variants = append(variants, Variant[stormResult]{referenceName, func(ctx context.Context) (stormResult, error) {
				return measureReferenceStorm(ctx, r, referenceReplays)
			}})
		}
		results, err := MeasureRounds(ctx, r, variants...)
		if err != nil {
			return err
		}
		return reportStorm(r, results, referenceName)
	}
}

func reportStorm(r *Run, results *Results[stormResult], referenceName string) error {
	milliseconds := func(s stormResult) float64 { return s.seconds * 1000 }
	metrics := []Metric{{
		Name: "time until all subscribers have caught up", Unit: "ms", Values: results.Values(Fanfare, milliseconds),
		ComparedWith: referenceName, References: results.Values(referenceName, milliseconds), Target: AtMost(maxStormRatio),
	}}
	if !r.External() || r.PID != 0 {
		cpu := func(s stormResult) float64 { return s.cpuSeconds * 1000 }
		metrics = append(metrics, Metric{
			Name: "server CPU", Unit: "ms", Values: results.Values(Fanfare, cpu), ComparedWith: referenceName, References: results.Values(referenceName, cpu),
		})
	}
	haveQueryCounts := true
	queries := results.Values(Fanfare, func(s stormResult) float64 {
		if s.queries == nil {
			haveQueryCounts = false
			return 0
		}
		return float64(*s.queries)
	})
	switch {
	case haveQueryCounts:
		metrics = append(metrics, Metric{Name: "backlog queries", Values: queries, Target: AtMost(maxStormQueries)})
	case r.Database != "":
		r.Notef("%s %s: counting backlog queries requires --reference and the pg_stat_statements extension", r.Scenario, r.Case)
	}
	for _, metric := range metrics {
		if err := r.ReportMetric(metric); err != nil {
			return err
		}
	}
	return nil
}

// measureReferenceStorm measures one round against a new reference server.
func measureReferenceStorm(ctx context.Context, r *Run, referenceReplays bool) (stormResult, error) {
	frames := 0
	if referenceReplays {
		frames = r.Sizes.Frames
	}
	server, err := r.StartReferenceServer(ctx, "--mode", "bare", "--backlog", strconv.Itoa(frames))
	if err != nil {
		return stormResult{}, err
	}
	channel := r.NewChannelName()
	if err := server.Fill(ctx, channel, r.Sizes.Streams, frames, r.Sizes.Bytes); err != nil {
		return stormResult{}, err
	}
	result, err := measureStormRound(ctx, r, server, channel, frames, false)
	return result, cmp.Or(err, server.Stop())
}

// measureStormRound connects all subscribers at once and waits until they have caught
// up.
func measureStormRound(ctx context.Context, r *Run, server *Server, channel string, frames int, countQueries bool) (result stormResult, err error) {
	var before, after Usage
	if server.PID != 0 {
		if before, err = server.Usage(); err != nil {
			return result, err
		}
	}
	var queriesBefore, queriesAfter *int64
	if countQueries {
		if queriesBefore, err = r.countQueries(ctx); err != nil {
			return result, err
		}
	}
	scopes := make([]string, r.Sizes.Streams)
	for i := range scopes {
		scopes[i] = strconv.Itoa(i)
	}
	startedAt := time.Now()
	group, err := subscribeAll(ctx, server, r.Sizes.Connections, r.Sizes.Subscribers, uint64(frames), fromOldestRequestBuilder(channel, scopes...))
	if err != nil {
		return result, cmp.Or(err, group.close())
	}
	result.seconds = group.finishedAt.Sub(startedAt).Seconds()
	if server.PID != 0 {
		if after, err = server.Usage(); err != nil {
			return result, cmp.Or(err, group.close())
		}
		result.cpuSeconds = (after.CPU - before.CPU).Seconds()
	}
	if queriesBefore != nil {
		if queriesAfter, err = r.countQueries(ctx); err == nil && queriesAfter != nil {
			n := *queriesAfter - *queriesBefore
			result.queries = &n
		}
	}
	return result, cmp.Or(err, group.close())
}

// countQueries returns the number of backlog reads so far, or nil if unavailable.
func (r *Run) countQueries(ctx context.Context) (*int64, error) {
	if r.Database == "" || r.Reference == "" {
		return nil, nil
	}
	var result struct {
		Queries *int64 `json:"queries"`
	}
	err := r.RunReference(ctx, &result, "queries", "--database", r.Database)
	return result.Queries, err
}

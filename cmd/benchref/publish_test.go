package main

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPublishStats_NearestRankQuantiles(t *testing.T) {
	var latencies []time.Duration
	for i := 200; i >= 1; i-- {
		latencies = append(latencies, time.Duration(i)*time.Microsecond)
	}
	stats := newPublishStats(400, 2*time.Second, latencies)
	require.Equal(t, float64(100), stats.P50)
	require.Equal(t, float64(198), stats.P99)
	require.Equal(t, 400, stats.Publishes)
	require.Equal(t, float64(200), stats.PerSecond)
	require.Equal(t, float64(2), stats.Seconds)
	for _, c := range []struct {
		values []time.Duration
		q      float64
		want   time.Duration
	}{
		{nil, 0.5, 0},
		{[]time.Duration{7}, 0.5, 7},
		{[]time.Duration{7}, 0.99, 7},
		{[]time.Duration{1, 2}, 0, 1},
		{[]time.Duration{1, 2, 3}, 0.5, 2},
		{[]time.Duration{1, 2, 3}, 1, 3},
	} {
		require.Equal(t, c.want, quantile(c.values, c.q))
	}
}

// The benchmark's stream IDs must be unordered, like Fanfare's random IDs. Sequential IDs
// would always be inserted at the end of the index, which is cheaper and would skew the
// comparison.
func TestScrambleID_UniqueAndUnordered(t *testing.T) {
	var ids []int64
	for i := range int64(100_000) {
		ids = append(ids, scrambleID(i))
	}
	ascendingPairs := 0
	for i := 1; i < len(ids); i++ {
		if ids[i] > ids[i-1] {
			ascendingPairs++
		}
	}
	require.GreaterOrEqual(t, ascendingPairs, len(ids)/10)
	require.LessOrEqual(t, ascendingPairs, len(ids)*9/10)
	slices.Sort(ids)
	require.GreaterOrEqual(t, ids[0], int64(0))
	require.Equal(t, 100_000, len(slices.Compact(ids)))
}

func TestKeyGenerator_ContiguousSequences(t *testing.T) {
	threeStreams, streamPerFrame := keyGenerator{streams: 3}, keyGenerator{}
	framesByStream := map[int64]int64{}
	for range 12 {
		stream, sequence := threeStreams.nextKey()
		framesByStream[stream]++
		require.Equal(t, framesByStream[stream], sequence)
		_, sequence = streamPerFrame.nextKey()
		require.Equal(t, int64(1), sequence)
	}
	require.Len(t, framesByStream, 3)
}

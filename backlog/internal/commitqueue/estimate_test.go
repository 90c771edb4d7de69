package commitqueue

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestEstimate_IgnoresOnePauseOfConcurrentCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var e Estimate
		predictAfter := func(d time.Duration) time.Duration {
			first, second := e.Begin(), e.Begin()
			time.Sleep(d)
			e.Record(first)
			e.Record(second)
			return e.Duration()
		}
		predictAfter(time.Millisecond)
		require.Equal(t, time.Millisecond, predictAfter(3*time.Second))
		require.Equal(t, 2*time.Second, predictAfter(2*time.Second), "the database stayed slow")
		require.Equal(t, time.Millisecond, predictAfter(time.Millisecond))
	})
}

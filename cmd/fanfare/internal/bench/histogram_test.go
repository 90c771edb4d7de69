package bench

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestHistogram_Quantile(t *testing.T) {
	var h histogram
	for i := range time.Duration(98) {
		h.add((i + 2) * time.Millisecond)
	}
	h.add(0)
	h.add(1000 * time.Hour)
	require.Equal(t, time.Nanosecond, h.quantile(0.01))
	require.InEpsilon(t, 50*time.Millisecond, h.quantile(0.5), 0.006)
	require.InEpsilon(t, 99*time.Millisecond, h.quantile(0.99), 0.006)
	require.Greater(t, h.quantile(1), 2*time.Hour)
}

package bench

import (
	"math"
	"sync/atomic"
	"time"
)

// bucketRatio is the ratio of a histogram bucket's upper bound to its lower bound.
const bucketRatio = 1.01

// histogram counts durations with a precision of 1%, in constant memory. It is safe for
// concurrent use.
type histogram struct {
	// buckets[i] counts the durations from bucketRatio^i ns. The last bucket starts at
	// about 2.5 hours and has no upper bound.
	buckets [3000]atomic.Int64
	count   atomic.Int64
}

func (h *histogram) add(d time.Duration) {
	i := int(math.Log(float64(max(d, 1))) / math.Log(bucketRatio))
	h.buckets[min(i, len(h.buckets)-1)].Add(1)
	h.count.Add(1)
}

// quantile returns the middle of the bucket that holds the q-quantile, for 0 < q <= 1.
func (h *histogram) quantile(q float64) time.Duration {
	remaining := int64(math.Ceil(q * float64(h.count.Load())))
	i := 0
	for ; i < len(h.buckets)-1; i++ {
		remaining -= h.buckets[i].Load()
		if remaining <= 0 {
			break
		}
	}
	return time.Duration(math.Pow(bucketRatio, float64(i)+0.5))
}

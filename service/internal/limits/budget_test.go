package limits

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestBudget_ChoosesVictim(t *testing.T) {
	type charge struct {
		client    string
		bytes     int
		pause     time.Duration // before the next charge
		evictLast bool
	}
	// In each case, the last charge exceeds the budget of 100 bytes.
	for name, tt := range map[string]struct {
		charges []charge
		want    int // index of the evicted charge
	}{
		"oldest of one client":    {[]charge{{"a", 30, 0, false}, {"a", 50, 0, false}, {"a", 30, 0, false}}, 0},
		"largest client":          {[]charge{{"a", 35, 0, false}, {"b", 20, 0, false}, {"b", 20, 0, false}, {"c", 30, 0, false}}, 1},
		"stalled client":          {[]charge{{"a", 20, time.Second, false}, {"b", 45, 0, false}, {"c", 45, 0, false}}, 0},
		"client with over a half": {[]charge{{"a", 45, time.Hour, false}, {"b", 60, 0, false}}, 1},
		"evict last":              {[]charge{{"a", 60, 0, true}, {"a", 60, 0, false}}, 1},
		"only evict last":         {[]charge{{"a", 90, 0, true}, {"b", 20, 0, false}}, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			b := &Budget{Size: 100}
			var evicted []int
			var holders []*Holder
			for i, c := range tt.charges {
				h := b.NewHolder(c.client, func() { evicted = append(evicted, i) })
				holders = append(holders, h)
				h.Add(c.bytes)
				if c.evictLast {
					h.EvictLast()
				}
				time.Sleep(c.pause)
			}
			require.Equal(t, []int{tt.want}, evicted, name)
			for _, h := range holders {
				h.Close()
				h.Add(1)
			}
			require.Zero(t, b.Used(), name)
			require.Empty(t, b.shares, name)
		})
	}
}

package clientlib

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// This test makes no calls, because so many of them in a synctest bubble can crash the race
// detector (https://go.dev/issue/78156).
func TestPublishGroup_TakesLimitedNumberOfFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &publishGroup{openedAt: time.Now()}
		for range 1000 {
			require.True(t, g.add(&groupMember{}, 1))
		}
		require.False(t, g.add(&groupMember{}, 1))
	})
}

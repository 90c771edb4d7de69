package livemap

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// With a backlog of 0, frames are announced but not stored. A frame that arrives during every read
// must not put off the removal forever. TestPressure cannot show that, because its writes stop.
func TestStoreFeed_RemovesBusyStreamWithoutBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newModel(t, StoreConfig{})
		m.publish("a", backlog.AnnounceFrame)
		c := m.watch("", "")
		m.requireConvergence()

		m.gated = true
		m.setPolicy(0, true)
		for range 20 {
			m.publish("a", backlog.AnnounceFrame)
			m.deliver(2)
			m.afterStep()
			m.advanceRead(0, false)
			m.afterStep()
		}
		c.read(1)
		require.Empty(t, c.frames)
	})
}

package servicetest

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestPresence_DetectsEachViolation(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		corrupt    func(h *PresenceHistory)
		violations int
	}{
		"none":                    {func(*PresenceHistory) {}, 0},
		"second join":             {func(h *PresenceHistory) { h.Diffs[1].Joined = h.Diffs[0].Joined }, 1},
		"second leave":            {func(h *PresenceHistory) { h.Diffs[1].Left = []string{"ann", "ann"} }, 1},
		"update before join":      {func(h *PresenceHistory) { h.Diffs[0].Joined, h.Diffs[0].Updated = nil, h.Diffs[0].Joined }, 1},
		"wrong count":             {func(h *PresenceHistory) { h.Diffs[0].Count++ }, 1},
		"missing update":          {func(h *PresenceHistory) { h.Diffs[1].Updated = nil }, 1},
		"missing diff":            {func(h *PresenceHistory) { h.Snapshots[0].Position.Sequence-- }, 1},
		"snapshot of other epoch": {func(h *PresenceHistory) { h.Snapshots[1].Position.Epoch++ }, 1},
	} {
		at := func(sequence uint64) backlog.Position { return backlog.Position{Epoch: 1, Sequence: sequence} }
		h := &PresenceHistory{
			Snapshots: []PresenceSnapshot{{at(1), map[string]string{"ann": ""}}, {at(3), map[string]string{"bo": "away"}}},
			Diffs: []PresenceDiff{
				{at(2), backlog.PresenceDiff{Joined: []backlog.Member{{Name: "bo"}}, Count: 2}},
				{at(3), backlog.PresenceDiff{Updated: []backlog.Member{{Name: "bo", Info: "away"}}, Left: []string{"ann"}, Count: 1}},
			},
		}
		tt.corrupt(h)
		assert.Len(t, Presence(h).Validate(Run{}), tt.violations, name)
	}
}

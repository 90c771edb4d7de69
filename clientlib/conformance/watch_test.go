//go:build e2e

package conformance_test

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

type watchStep struct {
	ID     string `json:"id"`
	Prefix string `json:"prefix"`
}

// wantedMap describes a state of a live map.
type wantedMap struct {
	// Frames has the number of each scope's frame.
	Frames map[string]int `json:"frames"`
	Live   bool           `json:"live"`
	// Next requires the very next update to have this state.
	Next bool `json:"next"`
}

// liveMap is the state that a watch has reported last.
type liveMap struct {
	entries map[string]any
	live    any
}

// apply checks that an update lists exactly its differences from the previous one.
func (l *liveMap) apply(t *testing.T, update message) {
	t.Helper()
	entries, _ := update["entries"].(map[string]any)
	var changed, removed []any
	for scope, entry := range entries {
		if !reflect.DeepEqual(entry, l.entries[scope]) {
			changed = append(changed, scope)
		}
	}
	for scope := range l.entries {
		if entries[scope] == nil {
			removed = append(removed, scope)
		}
	}
	require.ElementsMatch(t, changed, update["changed"], "changed")
	require.ElementsMatch(t, removed, update["removed"], "removed")
	require.True(t, len(changed)+len(removed) > 0 || update["live"] != l.live, "an update without a change")
	l.entries, l.live = entries, update["live"]
}

func (l *liveMap) field(scope, name string) string {
	entry, _ := l.entries[scope].(map[string]any)
	return message(entry).text(name)
}

// awaitMap reads updates until the map has the wanted state, because a client may merge changes.
func (m *matcher) awaitMap(want wantedMap) {
	t, state := m.runner.t, m.runner.maps[m.id]
	t.Helper()
	for {
		state.apply(t, m.next("map"))
		matches := state.live == want.Live && len(state.entries) == len(want.Frames)
		for scope, number := range want.Frames {
			matches = matches && state.field(scope, "position") == m.runner.publishedFrame(scope, number).position
		}
		if matches {
			break
		}
		require.False(t, want.Next, "%s: unexpected map %v", m.id, state)
	}
	for scope := range want.Frames {
		entry, _ := state.entries[scope].(map[string]any)
		(&matcher{runner: m.runner, id: m.id, scope: scope}).checkFrame(entry, want.Frames[scope])
		require.Regexp(t, `^[1-9]\d*$`, state.field(scope, "stream_epoch"))
	}
}

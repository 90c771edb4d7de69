//go:build compat

// Package compat tests Fanfare with third-party SQL drivers, connection poolers and its
// own earlier versions. "make test-compat" installs these dependencies and runs the
// tests.
package compat

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func TestMain(m *testing.M) { clienttest.Main(m) }

// subscribe subscribes from the oldest frame and waits for the acknowledgment.
func subscribe(t *testing.T, client *clientlib.Client, stream clientlib.Stream) *clientlib.Subscription {
	t.Helper()
	sub := client.Subscribe(t.Context(), stream, clientlib.Oldest())
	next[*clientlib.Subscribed](t, sub)
	return sub
}

// next returns the next event other than CaughtUp. The event must have type E.
func next[E clientlib.Event](t *testing.T, sub *clientlib.Subscription) E {
	t.Helper()
	event, err := sub.Next(clienttest.Context(t))
	require.NoError(t, err)
	if _, ok := event.(*clientlib.CaughtUp); ok {
		return next[E](t, sub)
	}
	typedEvent, ok := event.(E)
	require.True(t, ok, "unexpected event %#v", event)
	return typedEvent
}

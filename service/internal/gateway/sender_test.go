package gateway

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/auth"
)

func TestAuth_EphemeralPermissionAndSenderOverHTTP(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	token := withToken(f.newToken(t, time.Hour, auth.Permissions{Ephemeral: subscribePermissions.Subscribe}))
	events := openEventStream(t, http.DefaultClient, f.url+"/v1/events/c/room-1?format=json", withToken(f.readerToken))
	events.skipTo("fanfare.subscribed")
	const frame = `{"frame": {"channel": "c", "scope": "room-1"`
	for _, path := range []string{"/v1/publish", "/fanfare.v1.FanfareService/Publish"} {
		require.Equal(t, http.StatusForbidden, send(t, f.url+path, frame+`}}`, token).status, path)
		require.Equal(t, http.StatusBadRequest, send(t, f.url+path, frame+`, "ephemeral": true, "headers": {"fanfare.sender": "bob"}}}`, token).status, path)
		require.Equal(t, http.StatusOK, send(t, f.url+path, frame+`, "ephemeral": true}}`, token).status, path)
		require.Contains(t, events.nextFrame(), `"headers":{"fanfare.sender":"ann"},"sender":"ann"`, path)
	}
	raw, forged := f.url+"/v1/events/c/room-1", withHeader("fanfare.sender", "bob")
	require.Equal(t, http.StatusForbidden, send(t, raw, "x", token).status)
	require.Equal(t, http.StatusOK, send(t, raw+"?ephemeral=true", "x", token, forged).status)
	require.Contains(t, events.nextFrame(), `"headers":{"fanfare.sender":"ann"},"sender":"ann"`)
}

func TestAuth_ClientForwardsReceivedHeaders(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	room := subscribePermissions.Subscribe
	token := f.newToken(t, time.Hour, auth.Permissions{Subscribe: room, Publish: room, Enqueue: room})
	client := clientlib.New(f.conn, clientlib.WithTokenSource(func(context.Context, bool) (string, error) { return token, nil }))
	defer client.Close()
	stream, headers := clientlib.Stream{Channel: "c", Scope: "room-1"}, map[string]string{"a": "1", "fanfare.sender": "bob"}
	_, err := client.Publish(t.Context(), clientlib.FrameInput{Stream: stream, Headers: headers})
	require.NoError(t, err)
	_, err = client.Enqueue(t.Context(), "c", "room-1", nil, clientlib.EnqueueOptions{Headers: headers})
	require.NoError(t, err)
	forged := `{"channel": "c", "group": "room-1", "headers": {"fanfare.sender": "bob"}}`
	require.Equal(t, http.StatusBadRequest, send(t, f.url+"/v1/tasks/enqueue", forged, withToken(token)).status, "the server must reject the header")
	require.Len(t, headers, 2, "the caller's map must not change")
	for frame, err := range client.Subscribe(t.Context(), stream, clientlib.Oldest()).Frames(t.Context()) {
		require.NoError(t, err)
		require.Equal(t, "ann", frame.Sender())
		require.Equal(t, "1", frame.Headers["a"])
		break
	}
}

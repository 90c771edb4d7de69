package sse_test

import (
	"net/http"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestRequest_Invalid(t *testing.T) {
	h := sse.New(nil, sse.Config{MaxStreams: 2})
	for _, c := range []struct {
		target, lastEventID, wantField, wantInMessage string
	}{
		{"/v1/events", "", "channel", "must not be empty"},
		{"/v1/events?channel=fanfare.revocations", "", "channel", "reserved"},
		{"/v1/events?channel=%FF", "", "channel", "UTF-8"},
		{"/v1/events?channel=a&channel=b", "", "channel", "cannot be repeated"},
		{"/v1/events/orders", "", "path", "CHANNEL/SCOPE"},
		{"/v1/events/a/b/c", "", "path", "%2F"},
		{"/v1/events?stream=a%2Fb/c", "", "stream", "%252F"},
		{"/v1/events/a/b?channel=x", "", "stream", "path"},
		{"/v1/events?stream=a/1&stream=a/2&stream=a/3", "", "stream", "3 times; the limit is 2"},
		{"/v1/events?stream=a/1&stream=a/1", "", "stream", "twice"},
		{"/v1/events?stream=a", "", "stream", "CHANNEL/SCOPE"},
		{"/v1/events?stream=a/1&channel=b", "", "stream", "cannot be combined"},
		{"/v1/events?channel=%zz", "", "query", "percent-encoding"},
		{streamPath + "?after=1", "", "after", "EPOCH-SEQUENCE"},
		{streamPath + "?after=1-01", "", "after", "1-01"},
		{streamPath + "?after=1--1", "", "after", "EPOCH-SEQUENCE"},
		{streamPath + "?after=1-9223372036854775808", "", "after", "2^63"},
		{streamPath + "?after=1-1,1-2", "", "after", "got 2, want 1"},
		{streamPath + "?after=1-1&last=5", "", "after", "mutually exclusive"},
		{"/v1/events?channel=orders&scop=1", "", "scop", "valid parameters are channel, scope"},
		{streamPath + "?token=secret&from=live", "", "token", "Authorization: Bearer"},
		{streamPath + "?accessToken=secret", "", "accessToken", "signed URL"},
		{streamPath + "?last=-1", "", "last", "decimal number"},
		{streamPath + "?last=1.5", "", "last", "decimal number"},
		{streamPath + "?from=newest", "", "from", `"oldest" or "live"`},
		{streamPath + "?after.1=1-1", "", "after", "use after.0 to after.0"},
		{streamPath + "?from.x=live&per_stream=true", "", "from", "invalid index"},
		{streamPath + "?last.0=x", "", "last.0", "decimal number"},
		{streamPath + "?last.0=1&from.0=live", "", "after.0", "mutually exclusive"},
		{streamPath + "?per_stream=1", "", "per_stream", `"true" or "false"`},
		{streamPath + "?per_stream=true&format=plain", "", "format", "per_stream"},
		{streamPath + "?format=xml", "", "format", "json"},
		{streamPath + "?heartbeat=15", "", "heartbeat", `"comment" or "event"`},
		{streamPath + "?from=live&from=live", "", "from", "2 times"},
		{streamPath, "1", "Last-Event-ID", "EPOCH-SEQUENCE"},
		{streamPath, "1-1,2-2", "Last-Event-ID", "got 2, want 1"},
		{"/v1/events?stream=a/1&stream=a/2", "1-1", "Last-Event-ID", "got 1, want 2"},
		{"/v1/events?stream=a/1&stream=a/2&format=plain", "", "format", "plain"},
	} {
		w := recordResponse(h, http.MethodGet, c.target, "Last-Event-ID", c.lastEventID)
		require.Equal(t, http.StatusBadRequest, w.Code, c.target)
		body := decodeError(t, w)
		require.Equal(t, errorBody{"invalid_argument", "INVALID_FIELD", c.wantField, body.Message}, body, c.target)
		require.Contains(t, body.Message, c.wantInMessage)
	}
	require.Positive(t, h.Stats().Rejected)
	require.Equal(t, h.Stats().Requests, h.Stats().Rejected)
}

func TestRequest_StreamNames(t *testing.T) {
	h := sse.New(nil, sse.Config{})
	for _, c := range testenv.StreamNames(t) {
		var field string
		w := recordResponse(h, http.MethodGet, "/v1/events?"+url.Values{"channel": {c.Channel}, "scope": {c.Scope}}.Encode())
		if w.Code != http.StatusOK {
			field = decodeError(t, w).Field
		}
		require.Equal(t, c.Read, field, "%q", c)
	}
}

func TestRequest_AcceptsConfiguredParameters(t *testing.T) {
	h := sse.New(nil, sse.Config{Parameters: []string{"ticket"}})
	require.Equal(t, http.StatusOK, recordResponse(h, http.MethodGet, streamPath+"?ticket=7").Code)
	require.Equal(t, http.StatusBadRequest, recordResponse(h, http.MethodGet, streamPath+"?tickets=7").Code)
}

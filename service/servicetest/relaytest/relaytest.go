// Package relaytest checks that an example's SSE relay follows the rules for event IDs.
//
// This package is not part of the supported Go API and may change in any release.
package relaytest

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Check publishes to the unused stream "orders" with the given scope, and reads it from the relay
// at url. The token must allow publishing to the stream and sealing it.
func Check(t *testing.T, url, scope, grpcAddr, token string) {
	t.Helper()
	conn, err := grpc.NewClient(grpcAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+strings.TrimSpace(token))
	publish := func(payload string, frame *fanfarev1.FrameInput) string {
		frame.Channel, frame.Scope, frame.Payload = "orders", scope, []byte(payload)
		response, err := fanfarev1.NewFanfareServiceClient(conn).Publish(ctx, &fanfarev1.PublishRequest{Frame: frame})
		require.NoError(t, err)
		return fmt.Sprint(response.GetPosition().GetEpoch(), "-", response.GetPosition().GetSequence())
	}
	for _, id := range []string{"x", "01-1", "1-9223372036854775808"} {
		assert.Equal(t, http.StatusBadRequest, open(t, url, id).status, "Last-Event-ID %q", id)
	}

	const caughtUp = "event=fanfare.caught_up data=map[]"
	const subscribed = "event=fanfare.subscribed data=map[] id="
	const ephemeralGap = "event=fanfare.gap data=map[reason:EPHEMERAL_MAYBE_MISSED]"
	page := open(t, url, "")
	page.expect(subscribed+"0-0", caughtUp)
	first := publish("\r\rid: 1-9", &fanfarev1.FrameInput{})
	page.expect("event=message data= data= data=id: 1-9 id=" + first)
	second := publish(" é\r\nb\n", &fanfarev1.FrameInput{EventType: "paid"})
	third := publish("\xff", &fanfarev1.FrameInput{})
	separator := "?"
	if strings.Contains(url, "?") {
		separator = "&"
	}
	open(t, url+separator+"lastEventId="+second, "").expect(subscribed + second)
	page = open(t, url, first)
	page.expect(subscribed+first, "event=paid data= é data=b data= id="+second,
		"event=fanfare.frame data=map[event_type: payload_base64:/w==] id="+third, caughtUp)

	publish("typing", &fanfarev1.FrameInput{Ephemeral: true})
	page.expect("event=message data=typing")
	page = open(t, url, third)
	page.expect(subscribed+third, ephemeralGap, caughtUp)
	last := publish("x", &fanfarev1.FrameInput{EventType: "error", Seal: true})
	page.expect("event=fanfare.frame data=map[event_type:error payload_base64:eA==] id="+last,
		"event=fanfare.closed data=map[sealed:true] id="+last)

	// The position must not move before the event that reports the gap.
	start := strings.TrimSuffix(first, "1") + "0"
	open(t, url, "1-1").expect(subscribed+"1-1", ephemeralGap, "event=fanfare.gap data=map[reason:EPOCH_CHANGED] id="+start)
	open(t, url, "").expect(subscribed+start, "event=message data= data= data=id: 1-9 id="+first)
}

type eventStream struct {
	t      *testing.T
	status int
	lines  *bufio.Scanner
}

func open(t *testing.T, url, lastID string) eventStream {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	require.NoError(t, err)
	request.Header.Set("Accept", "text/event-stream")
	request.Header.Set("Last-Event-ID", lastID)
	response, err := http.DefaultClient.Do(request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = response.Body.Close() })
	return eventStream{t, response.StatusCode, bufio.NewScanner(response.Body)}
}

func (s eventStream) expect(events ...string) {
	s.t.Helper()
	for _, want := range events {
		require.Equal(s.t, want, s.next())
	}
}

// next returns the fields of the next event. It prints JSON objects as maps, because their
// spacing and order depend on the relay's language.
func (s eventStream) next() string {
	var fields []string
	for s.lines.Scan() {
		if s.lines.Text() == "" && len(fields) > 0 {
			return strings.Join(fields, " ")
		}
		name, value, _ := strings.Cut(s.lines.Text(), ":")
		var object map[string]any
		if json.Unmarshal([]byte(value), &object) == nil {
			value = fmt.Sprint(object)
		}
		if name != "" && name != "retry" {
			fields = append(fields, name+"="+strings.TrimPrefix(value, " "))
		}
	}
	return fmt.Sprint("end of the response: ", s.lines.Err())
}

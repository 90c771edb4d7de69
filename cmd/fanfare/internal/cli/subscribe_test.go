package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSubscribe_StartPoints(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	positions := strings.Fields(s.withInput("a\nb\nc\n").mustRun("publish c s --lines"))
	require.Equal(t, "a\nb\n", s.mustRun("subscribe c s --count 2"))
	require.Equal(t, "b\n", s.mustRun("subscribe c s --count 1 --last 2"))
	require.Equal(t, "c\n", s.mustRun("subscribe c s --count 1 --from", positions[1]))

	subscriber := s.start("subscribe c s --from live")
	subscriber.await("caught up")
	s.mustRun("publish c s --data d")
	subscriber.await("^d\n") // the frame must be printed without waiting for more output
	subscriber.stop().expect(exitOK)
}

func TestSubscribe_ResumesFromEveryRESTPosition(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	api := s.url() + "/v1"
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: testenv.Timeout}
	call := func(path, body string) object {
		request, err := http.NewRequestWithContext(t.Context(), http.MethodPost, api+path, strings.NewReader(body))
		require.NoError(t, err)
		if body == "" {
			request.Method = http.MethodGet
		}
		request.Header.Set("Content-Type", "application/json")
		response, err := client.Do(request)
		require.NoError(t, err)
		defer response.Body.Close()
		var result object
		require.NoError(t, json.NewDecoder(response.Body).Decode(&result))
		return result
	}
	// Each row produces the position of frame "a", the only frame in channel $C. That frame
	// already exists, so a publish with its idempotency key is a duplicate or a conflict.
	const frame = `{"channel": "$C", "scope": "s", "payload": "a", "idempotency_key": "k"}`
	for i, tc := range []struct{ path, body, field string }{
		{"/publish", `{"frame": ` + frame + `}`, "position"},
		{"/publish-batch", `{"frames": [` + frame + `]}`, "results.0.position"},
		{"/publish", `{"frame": {"channel": "$C", "scope": "s", "idempotency_key": "k"}}`, "metadata.position"},
		{"/publish", `{"frame": {"channel": "$C", "scope": "s", "expected_sequence": 7}}`, "metadata.head"},
		{"/frames?channel=$C&scope=s", "", "frames.0.position"},
		{"/frames?channel=$C&scope=s", "", "next"},
		{"/frames?channel=$C&scope=s", "", "head"},
		{"/frames?channel=$C&scope=s&after=1-9", "", "gap.head"},
		{"/streams?channel=$C", "", "streams.0.head"},
		{"/streams/get?channel=$C&scope=s", "", "stream.head"},
	} {
		channel := fmt.Sprint("c", i)
		expand := strings.NewReplacer("$C", channel).Replace
		published := strings.TrimSpace(s.mustRun("publish " + channel + " s --data a --idempotency-key k"))
		var value any = call(expand(tc.path), expand(tc.body))
		for key := range strings.SplitSeq(tc.field, ".") {
			if list, ok := value.([]any); ok {
				value = list[0]
			} else {
				require.Contains(t, value, key, "%+v", tc)
				value = value.(object)[key]
			}
		}
		require.Equal(t, published, value, "%+v", tc)

		position := value.(string)
		next := call("/events/"+channel+"/s", "b")["position"]
		require.Equal(t, "b\n", s.mustRun("subscribe "+channel+" s --count 1 --from", position))
		require.Equal(t, "data: b", openEvents(t, api+"/events/"+channel+"/s?after="+position).await("^data: [ab]$"))
		require.Equal(t, "data: b", openEvents(t, api+"/events/"+channel+"/s", "Last-Event-ID", position).await("^data: [ab]$"))
		frames := call("/frames?scope=s&channel="+channel+"&after="+position, "")["frames"].([]any)
		require.Len(t, frames, 1)
		require.Subset(t, frames[0], object{"position": next, "payload": "b"})
		for _, action := range []string{"seal", "close"} {
			require.Equal(t, next, call("/streams/"+action, expand(`{"channel": "$C", "scope": "s"}`))["last"], action)
		}
	}
}

func TestSubscribe_JSON(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for _, payload := range []string{"<&>\n\u2028", "\xff\x00", ""} {
		s.withInput(payload).mustRun("publish c s")
	}
	subscriber := s.start("subscribe c s --json")
	subscriber.await("caught_up")
	s.mustRun("close c s")
	r := subscriber.wait().expect(exitOK)
	require.Empty(t, r.stderr)
	events := decodeLines(t, r.stdout)
	require.Equal(t, []any{"subscribed", "frame", "frame", "frame", "caught_up", "closed"}, fieldValues(events, "type"))
	require.Equal(t, []any{"<&>\n\u2028", ""}, fieldValues(events, "payload"))
	require.Equal(t, []any{"/wA="}, fieldValues(events, "payload_base64"))
	require.Len(t, fieldValues(events, "position"), len(events))
}

func TestSubscribe_ReportsGap(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	oldPosition := strings.TrimSpace(s.mustRun("publish c s --data old"))
	s.mustRun("close c s")
	s.mustRun("publish c s --data new")
	r := s.run("subscribe c s --count 1 --from", oldPosition).expect(exitOK, "gap: frames after "+oldPosition+" are not available (EPOCH_CHANGED)")
	require.Equal(t, "new\n", r.stdout)
}

func TestSubscribe_SurvivesRestart(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	dir := t.TempDir()
	flags := []string{"--data-dir", dir, "--grpc", socketAddress(t)}
	s := newShell(t).serve(flags...)
	position := strings.TrimSpace(s.mustRun("publish c s --data before"))
	subscriber := s.start("subscribe c s --count 2")
	subscriber.await("caught up")
	s.stop().expect(exitOK)
	newShell(t).serve(flags...).mustRun("publish c s --data after")
	r := subscriber.wait().expect(exitOK, "interrupted at "+position, "DRAINING")
	require.Equal(t, "before\nafter\n", r.stdout)
	require.NotContains(t, r.stderr, "gap")
}

func TestSubscribe_ResumesAfterMaxCallAge(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--max-call-age", "1s")
	s.mustRun("publish c s --data before")
	subscriber := s.start("subscribe c s --count 2")
	subscriber.await("MAX_CALL_AGE")
	s.mustRun("publish c s --data after")
	require.Equal(t, "before\nafter\n", subscriber.wait().expect(exitOK).stdout)
}

func subscribedResponse(after, head uint64) proto.Message {
	return &fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{
		Subscribed: &fanfarev1.Subscribed{Head: positionAt(head), ResumeAfter: positionAt(after), Resumed: true},
	}}
}

// framesResponse returns a response whose frames have their sequence number as the
// payload.
func framesResponse(first, last uint64) proto.Message {
	response := &fanfarev1.SubscribeResponse{}
	for n := first; n <= last; n++ {
		response.Frames = append(response.Frames, &fanfarev1.Frame{Position: positionAt(n), Payload: fmt.Append(nil, n)})
	}
	return response
}

func TestSubscribe_RereadsTokenFileAfterRejection(t *testing.T) {
	t.Parallel()
	file := tempFile(t, "first")
	tokens := make(chan string, 3)
	s := startFake(t, func(call *fakeCall) error {
		tokens <- strings.Join(metadata.ValueFromIncomingContext(call.Context(), "authorization"), ",")
		if len(tokens) == 1 {
			assert.NoError(t, call.send(subscribedResponse(0, 2), framesResponse(1, 2)))
			assert.NoError(t, os.WriteFile(file, []byte("second"), 0o600))
		}
		return status.Error(codes.Unauthenticated, "expired")
	})
	// 7-2 is the position of the last frame: the fake server's epoch is 7.
	r := s.run("subscribe c s --token-file", file).expect(exitFailed, "resume with --from 7-2\n", "expired (Unauthenticated)")
	require.Equal(t, "1\n2\n", r.stdout)
	require.Len(t, tokens, 2)
	require.Equal(t, []string{"Bearer first", "Bearer second"}, []string{<-tokens, <-tokens})
}

func TestSubscribe_InterruptedWhileOutputIsBlocked(t *testing.T) {
	t.Parallel()
	s := startFake(t, func(call *fakeCall) error {
		assert.NoError(t, call.send(subscribedResponse(0, 2), framesResponse(1, 2)))
		return call.hang()
	})
	reader, writer := io.Pipe()
	defer reader.Close()
	s.stdout = writer
	subscriber := s.start("subscribe c s")
	_, err := reader.Read(make([]byte, 1)) // the rest of the write stays blocked
	require.NoError(t, err)
	subscriber.stop().expect(exitOK)
}

func TestNewNotice(t *testing.T) {
	t.Parallel()
	at := func(sequence uint64) clientlib.Position { return clientlib.Position{Epoch: 7, Sequence: sequence} }
	var out strings.Builder
	for _, event := range []clientlib.Event{
		&clientlib.Subscribed{Head: at(9), Oldest: 5, Resumed: true, Trimmed: true},
		&clientlib.Subscribed{Head: at(9), Oldest: 5, Trimmed: true, Sealed: true},
		&clientlib.Subscribed{Head: at(9), Oldest: 10, Trimmed: true, Closed: true},
		&clientlib.CaughtUp{},
		&clientlib.Gap{Reason: clientlib.GapTrimmed, Requested: at(2), Oldest: 5, Head: at(9)},
		&clientlib.Gap{Reason: clientlib.GapEphemeralMaybeMissed, Requested: at(4), Oldest: 5, Head: at(9)},
		&clientlib.Status{},
		&clientlib.Status{Listening: true},
		&clientlib.Interrupted{Err: io.ErrUnexpectedEOF, RetryIn: 1500 * time.Millisecond},
		&clientlib.Interrupted{Err: &clientlib.Error{Code: codes.Unavailable, Reason: "DRAINING", Message: "server is shutting down"}, RetryIn: time.Second},
		&clientlib.Interrupted{Err: &clientlib.Error{
			Code:    codes.Unavailable,
			Message: `connection error: desc = "transport: Error while dialing: dial tcp 127.0.0.1:1: connect: connection refused"`,
		}, RetryIn: time.Second},
		&clientlib.Closed{Last: at(4)},
		&clientlib.Closed{Last: at(4), Sealed: true},
	} {
		n := newNotice(event, at(4))
		fmt.Fprintln(&out, n.text)
		require.NoError(t, json.NewEncoder(&out).Encode(n.object))
	}
	requireGolden(t, "testdata/notices.txt", out.String())
}

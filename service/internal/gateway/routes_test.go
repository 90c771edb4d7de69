package gateway

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	gosse "github.com/tmaxmax/go-sse"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/gen/openapi"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
)

func TestREST_ServesUnaryRPCs(t *testing.T) {
	t.Parallel()
	api := newFixture(t, Config{}).url + "/v1"
	const query, closeBody = "?channel=c&scope=s", `{"channel": "c", "scope": "s"}`
	get(t, api+"/streams/get"+query).requireJSONError(t, 404, "not_found", "STREAM_NOT_FOUND")
	require.Empty(t, get(t, api+"/frames"+query).field(t, "frames"))
	require.Equal(t, true, send(t, api+"/streams/close", closeBody).field(t, "already_closed"))

	publishResponse := send(t, api+"/publish", publishBody("c", "s", "one"), withHeader("Content-Type", "application/json; charset=UTF-8"))
	first := publishResponse.field(t, "position").(string)
	require.Regexp(t, `^\d+-1$`, first)
	second := strings.TrimSuffix(first, "1") + "2"
	batch := send(t, api+"/publish-batch", `{"frames": [{"channel": "c", "scope": "s", "payload": "two"}, {"channel": "d"}]}`)
	require.Len(t, batch.field(t, "results"), 2)
	page := get(t, api+"/frames"+query+"&after="+first)
	require.Len(t, page.field(t, "frames"), 1)
	require.Contains(t, page.body, `{"position":"`+second+`","payload":"two","content_type":""`)
	stream := get(t, api+"/streams/get"+query)
	require.Equal(t, second, stream.field(t, "stream", "head"))
	require.Equal(t, "1", stream.field(t, "stream", "oldest"), "64-bit integers must be encoded as JSON strings")
	require.Equal(t, 0.0, stream.field(t, "stream", "subscribers"))
	require.Len(t, get(t, api+"/streams?page_size=1").field(t, "streams"), 1)

	for _, body := range []string{
		`{"policy": {"channel": "c", "backlog": "7"}}`,
		`{"policy": {"channel": "c", "retention_age": "60s"}}`,
		`{"policy": {"channel": "c"}, "update_mask": "retention_age,stream_retention"}`,
	} {
		require.Equal(t, 200, send(t, api+"/policy", body, withMethod(http.MethodPatch)).status, body)
	}
	require.Equal(t, "7", get(t, api+"/policy?channel=c").field(t, "effective", "backlog"))
	require.Len(t, get(t, api+"/policies").field(t, "policies"), 1)

	send(t, api+"/publish", `{"frame": {"channel": "c", "scope": "s", "expected_sequence": "7"}}`).requireJSONError(t, 409, "aborted", "EXPECTATION_FAILED")
	closeResponse := send(t, api+"/streams/close", closeBody)
	require.Equal(t, false, closeResponse.field(t, "already_closed"))
	require.Equal(t, second, closeResponse.field(t, "last"))
}

// REST and SSE encode a payload in the same way, while Connect keeps the standard mapping.
func TestREST_PayloadIsTextOrBase64(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for i, tc := range []struct{ sent, received, connect string }{
		{`"payload": "dHdv"`, `"payload":"dHdv"`, "ZEhkdg=="},
		{`"payload": "é\n\u0000"`, `"payload":"é\n\u0000"`, "w6kKAA=="},
		{`"payload_base64": "dHdv"`, `"payload":"two"`, "dHdv"},
		{`"payload_base64": "/wA="`, `"payload_base64":"/wA="`, "/wA="},
		{`"payload": null`, `"payload":""`, ""},
	} {
		name, query := fmt.Sprintf(`"channel": "c%d"`, i), fmt.Sprintf("?channel=c%d", i)
		send(t, f.url+"/v1/publish", `{"frame": {`+name+`, `+tc.sent+`}}`).field(t, "position")
		send(t, f.url+"/v1/tasks/enqueue", `{`+name+`, "group": "g", `+tc.sent+`}`).field(t, "task_id")
		for _, body := range []string{
			get(t, f.url+"/v1/frames"+query).body,
			get(t, f.url+"/v1/tasks"+query).body,
			openEventStream(t, http1Client, f.url+"/v1/events"+query+"&format=json").nextFrame(),
		} {
			assert.Contains(t, body, tc.received)
			assert.Equal(t, 1, strings.Count(body, `"payload`), body)
		}
		body := send(t, f.url+fanfarev1.FanfareService_ReadFrames_FullMethodName, "{"+name+"}").body
		assert.Contains(t, body, `"sequence":"1"},"payload":"`+tc.connect+`","contentType":""`)
	}
}

// A raw publish is a POST to a stream's URL, with the request body as the payload.
func TestRawPublish_StoresBodyUnchanged(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	const payload = "scope=other&a+b%\r\n\xff\x00"
	pathURL, queryURL := f.url+"/v1/events/a%2Fb/", f.url+"/v1/events?channel=a/b"
	for i, contentType := range []string{"application/x-www-form-urlencoded", "text/plain; charset=latin1", "application/json", "application/grpc", ""} {
		options := []requestOption{withHeader("Content-Type", contentType), withHeader("Idempotency-Key", fmt.Sprint(i))}
		first, retry := send(t, pathURL+"?event_type=e", payload, options...), send(t, queryURL+"&event_type=e", payload, options...)
		page, err := fanfarev1.NewFanfareServiceClient(f.conn).ReadFrames(t.Context(), &fanfarev1.ReadFramesRequest{Channel: "a/b"})
		require.NoError(t, err)
		require.Len(t, page.GetFrames(), i+1, first.body)
		frame := page.GetFrames()[i]
		require.Equal(t, []string{payload, contentType, "e"}, []string{string(frame.GetPayload()), frame.GetContentType(), frame.GetEventType()})
		position := fmt.Sprintf("%d-%d", frame.GetPosition().GetEpoch(), i+1)
		require.Equal(t, map[string]any{"position": position, "duplicate": false}, first.field(t))
		require.Equal(t, map[string]any{"position": position, "duplicate": true}, retry.field(t))
		require.Equal(t, "application/json", first.header.Get("Content-Type"))
	}
	require.JSONEq(t, `{"duplicate": false}`, send(t, pathURL+"?ephemeral=true", "x").body)
	require.Equal(t, 200, send(t, pathURL, strings.Repeat("x", 1<<20)).status)
	send(t, pathURL, strings.Repeat("x", 1<<20+1)).requireJSONError(t, 413, "invalid_argument", "INVALID_FIELD")
	send(t, pathURL, "x", withHeader("Content-Encoding", "br")).requireJSONError(t, 415, "invalid_argument", "INVALID_FIELD")
	send(t, f.startEdge(t, Config{})+"/v1/events/c/s", "x").requireJSONError(t, 405, "unimplemented", "")
	reservedURL := strings.Replace(pathURL, "a%2Fb", "fanfare.feed", 1)
	send(t, reservedURL, "x").requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
	require.Equal(t, 400, get(t, reservedURL).status)
	// Six durable frames were published above, so the sealing frame has sequence 7.
	require.Regexp(t, "-7$", send(t, pathURL+"?seal=true", "", withMethod(http.MethodPost)).field(t, "position"))
	send(t, pathURL, "x").requireJSONError(t, 400, "failed_precondition", "STREAM_SEALED")
}

func TestRawPublish_RequiresBearerToken(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	url, withWriterToken := f.url+"/v1/events/c/room-1", withToken(f.writerToken)
	signedPath := send(t, f.url+signPath, signRequestBody, withToken(f.readerToken)).field(t, "url").(string)
	assert.Equal(t, 401, send(t, f.url+signedPath, "x").status)
	assert.Equal(t, 401, send(t, url, "x", withCookies(f.writerToken)).status)
	assert.Equal(t, 403, send(t, url, "x", withToken(f.readerToken)).status)
	assert.Equal(t, 403, send(t, url+"?seal=true", "x", withWriterToken).status)
	assert.Equal(t, 403, send(t, url, "x", withWriterToken, withHeader("Origin", "https://attacker.example")).status)
	assert.Regexp(t, "-1$", send(t, url, "x", withWriterToken).field(t, "position"))
}

func TestRawPublish_RejectsUnlistedOrigins(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{AllowedOrigins: []string{"https://*.example.com"}})
	for _, tc := range []struct {
		origin, secFetchSite string
		status               int
	}{
		{f.url, "", 200},
		{"https://proxy.example", "same-origin", 200},
		{"https://app.example.com", "cross-site", 200},
		{"https://attacker.example", "", 403},
		{"http://127.0.0.1:1", "same-site", 403},
		{"null", "", 403},
		{"", "cross-site", 403},
	} {
		r := send(t, f.url+"/v1/events/c/s", "x", withHeader("Origin", tc.origin), withHeader("Sec-Fetch-Site", tc.secFetchSite))
		assert.Equal(t, tc.status, r.status, "%+v", tc)
	}
}

func TestREST_ServesTasks(t *testing.T) {
	t.Parallel()
	api := newFixture(t, Config{}).url + "/v1"
	id := send(t, api+"/tasks/enqueue", `{"channel": "c", "group": "g", "payload": "one"}`).field(t, "task_id")
	call := func(action, fields string) response {
		return send(t, api+"/tasks/"+action, fmt.Sprintf(`{"task_id": %q%s}`, id, fields))
	}
	claim := func() string {
		return fmt.Sprintf(`, "lease_token": %q`, call("claim", `, "lease": "3600s"`).field(t, "claim", "lease_token"))
	}
	leaseTokenField := claim()
	require.NotEmpty(t, call("extend", leaseTokenField).field(t, "expires"))
	require.Equal(t, "TASK_STATE_DEAD", call("fail", leaseTokenField+`, "permanent": true`).field(t, "state"))
	require.Contains(t, get(t, api+"/tasks?state=TASK_STATE_DEAD").body, `"payload":"one"`)
	require.Empty(t, get(t, api+"/tasks?state=1").field(t, "tasks"))
	require.Contains(t, get(t, api+"/task-groups").body, `"dead":"1"`)
	require.Equal(t, "TASK_STATE_CANCELED", call("cancel", "").field(t, "task", "state"))
	require.Equal(t, "TASK_STATE_WAITING", call("requeue", "").field(t, "task", "state"))
	leaseTokenField = claim()
	require.JSONEq(t, "{}", call("complete", leaseTokenField).body)
	call("complete", leaseTokenField).requireJSONError(t, 400, "failed_precondition", "TASK_NOT_OPEN")
}

func TestREST_InvalidFields(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for _, tc := range []struct{ name, path, body, field, wantInMessage string }{
		{"empty channel", "/v1/publish", publishBody("", "s", "x"), "frame.channel", ""},
		{"payload too large", "/v1/publish", publishBody("c", "s", strings.Repeat("x", 1<<20+1)), "frame.payload", ""},
		{"unknown field", "/v1/publish", `{"frame": {"bogus": "c"}}`, "", "bogus"},
		{"duplicate field", "/v1/publish", `{"frame": {"channel": "c", "channel": "d"}}`, "", "channel"},
		{"query with a body", "/v1/streams/close?channel=other", `{"channel": "c"}`, "query", "body"},
		{"truncated JSON", "/v1/publish", `{"frame":`, "", ""},
		{"trailing data", "/v1/publish", publishBody("c", "s", "x") + " extra", "", "extra"},
		{"invalid Base64", "/v1/publish", `{"frame": {"channel": "c", "payload_base64": "?"}}`, "", "Base64"},
		{"payload in both forms", "/v1/publish", `{"frame": {"channel": "c", "payload": "", "payload_base64": ""}}`, "", "payload_base64"},
		{"payload with invalid UTF-8", "/v1/publish", `{"frame": {"channel": "c", "payload": "` + "\xff" + `"}}`, "", "UTF-8"},
		{"payload that is not a string", "/v1/publish", `{"frame": {"channel": "c", "payload": {}}}`, "", "payload"},
		{"field in camel case", "/v1/publish", `{"frame": {"channel": "c", "eventType": "e"}}`, "", "eventType"},
		{"duration in minutes instead of seconds", "/v1/tasks/enqueue", `{"delay": "5m"}`, "", "in seconds"},
		{"unknown parameter", "/v1/streams/get?bogus=c", "", "bogus", "bogus"},
		{"malformed position", "/v1/frames?channel=c&after=7", "", "after", ""},
		{"empty position", "/v1/frames?channel=c&after=", "", "after", ""},
		{"duplicate position", "/v1/frames?channel=c&after=1-1&after=1-2", "", "after", ""},
		{"part of a position", "/v1/frames?channel=c&after.sequence=1", "", "after.sequence", "unknown"},
		{"position on an endpoint that takes none", "/v1/streams/get?channel=c&after=1-1", "", "after", "after"},
		{"duplicate parameter", "/v1/frames?channel=c&limit=1&limit=2", "", "limit", ""},
		{"parameter in camel case", "/v1/streams?pageSize=2", "", "pageSize", "unknown"},
		{"invalid escape", "/v1/streams/get?channel=c%zz", "", "", "%zz"},
		{"raw publish without channel", "/v1/events", "x", "frame.channel", ""},
		{"raw publish without scope", "/v1/events/c", "x", "path", "CHANNEL/SCOPE"},
		{"raw publish with scope in both path and query", "/v1/events/c/s?scope=t", "x", "scope", "not both"},
		{"raw publish with unknown parameter", "/v1/events/c/s?event=e", "x", "event", "event_type"},
		{"raw publish with duplicate parameter", "/v1/events?channel=c&channel=d", "x", "channel", ""},
		{"raw publish with invalid boolean", "/v1/events/c/s?seal", "x", "seal", "true or false"},
		{"raw publish with invalid UTF-8", "/v1/events/c/%ff", "x", "scope", "UTF-8"},
		{"invalid enum", "/v1/tasks?state=dead", "", "state", "TASK_STATE_DEAD"},
		{"invalid number", "/v1/frames?channel=c&limit=many", "", "limit", "limit"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			problem := send(t, f.url+tc.path, tc.body).requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
			require.Equal(t, tc.field, problem.Field)
			require.Contains(t, problem.Message, tc.wantInMessage)
		})
	}
	response := send(t, f.url+"/v1/publish", publishBody("c", "s", "x"), withHeader("Idempotency-Key", "k"))
	require.Equal(t, "Idempotency-Key", response.requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD").Field)
}

func TestRouter_ProtocolErrorsAreJSON(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	withContentType := func(value string) requestOption { return withHeader("Content-Type", value) }
	for _, tc := range []struct {
		name, path          string
		option              requestOption
		status              int
		code, wantInMessage string
	}{
		{"REST without content type", "/v1/publish", withContentType(""), 415, "invalid_argument", "Content-Type"},
		{"REST as plain text", "/v1/publish", withContentType("text/plain"), 415, "invalid_argument", "Content-Type"},
		{"RPC as plain text", publishMethod, withContentType("text/plain"), 415, "invalid_argument", "Content-Type"},
		{"wrong charset", "/v1/publish", withContentType("application/json; charset=latin1"), 415, "invalid_argument", "UTF-8"},
		{"unary RPC with a streaming content type", publishMethod, withContentType("application/connect+json"), 415, "invalid_argument", "stream"},
		{"gRPC-Web text", publishMethod, withContentType("application/grpc-web-text"), 415, "invalid_argument", "gRPC-Web"},
		{"unknown encoding", getStreamMethod, withHeader("Content-Encoding", "br"), 415, "invalid_argument", "br"},
		{"malformed timeout", getStreamMethod, withHeader("Connect-Timeout-Ms", "soon"), 400, "invalid_argument", "soon"},
		{"gRPC over HTTP1", publishMethod, withContentType("application/grpc"), 505, "unimplemented", "HTTP/2"},
		{"GET of a POST endpoint", "/v1/publish", withMethod(http.MethodGet), 405, "unimplemented", " POST"},
		{"DELETE of a POST endpoint", "/v1/streams/close", withMethod(http.MethodDelete), 405, "unimplemented", " POST"},
		{"OPTIONS without a CORS preflight", "/v1/frames", withMethod(http.MethodOptions), 405, "unimplemented", " GET"},
		{"PUT to an RPC", publishMethod, withMethod(http.MethodPut), 405, "unimplemented", " POST"},
		{"GET of the signing endpoint", signPath, withMethod(http.MethodGet), 405, "unimplemented", " POST"},
		{"unknown REST path", "/v1/bogus", nil, 404, "unimplemented", "openapi.json"},
		{"unknown path", "/admin", nil, 404, "unimplemented", "openapi.json"},
		{"unknown RPC", "/fanfare.v1.FanfareService/Bogus", nil, 404, "unimplemented", ""},
		{"signed URLs disabled", signPath, nil, 404, "unimplemented", "--signed-url-key-file"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			problem := send(t, f.url+tc.path, "{}", tc.option).requireJSONError(t, tc.status, tc.code, "")
			require.Contains(t, problem.Message, tc.wantInMessage)
		})
	}
}

func TestRPC_PublishAndSubscribe(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for name, protocol := range rpcProtocols {
		t.Run(name, func(t *testing.T) {
			client := newRPCClient[fanfarev1.PublishRequest, fanfarev1.PublishResponse](t, protocol, f.url+publishMethod)
			frame := &fanfarev1.FrameInput{Channel: "c", Scope: name, Payload: []byte("stored")}
			_, err := client.CallUnary(t.Context(), connect.NewRequest(&fanfarev1.PublishRequest{Frame: frame}))
			require.NoError(t, err)

			stream := f.subscribe(t, protocol, "c", name, "")
			next := func() *fanfarev1.SubscribeResponse {
				require.True(t, stream.Receive(), "stream ended: %v", stream.Err())
				return stream.Msg()
			}
			nextPayload := func() string {
				frames := next().GetFrames()
				require.Len(t, frames, 1)
				return string(frames[0].GetPayload())
			}
			require.NotNil(t, next().GetSubscribed())
			require.Equal(t, "stored", nextPayload())
			require.NotNil(t, next().GetCaughtUp())
			f.publish(t, "c", name, "live")
			require.Equal(t, "live", nextPayload())
			start := &fanfarev1.SubscribeRequest_ResumeToken{ResumeToken: stream.Msg().GetResumeToken()}
			require.NoError(t, stream.Close())
			subscriber := newRPCClient[fanfarev1.SubscribeRequest, fanfarev1.SubscribeResponse](t, protocol, f.url+subscribeMethod)
			stream, err = subscriber.CallServerStream(t.Context(), connect.NewRequest(&fanfarev1.SubscribeRequest{Channel: "c", Scope: name, Start: start}))
			require.NoError(t, err)
			defer stream.Close()
			require.True(t, next().GetSubscribed().GetResumed())
			require.NotNil(t, next().GetCaughtUp())
			f.closeStream(t, "c", name)
			require.EqualValues(t, 2, next().GetClosed().GetLast().GetSequence())
			require.False(t, stream.Receive())
			require.NoError(t, stream.Err())
		})
	}
}

func TestRPC_ServesTasks(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for name, protocol := range rpcProtocols {
		client := newRPCClient[fanfarev1.EnqueueRequest, fanfarev1.EnqueueResponse](t, protocol, f.url+fanfarev1.TaskService_Enqueue_FullMethodName)
		enqueueResponse, err := client.CallUnary(t.Context(), connect.NewRequest(&fanfarev1.EnqueueRequest{Channel: "c", Group: "g"}))
		require.NoError(t, err, name)
		require.Positive(t, enqueueResponse.Msg.GetTaskId(), name)
	}
}

func TestRPC_PreservesErrorDetails(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	for name, protocol := range rpcProtocols {
		t.Run(name, func(t *testing.T) {
			client := newRPCClient[fanfarev1.GetStreamRequest, fanfarev1.GetStreamResponse](t, protocol, f.url+getStreamMethod)
			_, err := client.CallUnary(t.Context(), connect.NewRequest(&fanfarev1.GetStreamRequest{Channel: "missing"}))
			requireRPCError(t, err, connect.CodeNotFound, "STREAM_NOT_FOUND")
			stream := f.subscribe(t, protocol, "", "", "")
			require.False(t, stream.Receive())
			requireRPCError(t, stream.Err(), connect.CodeInvalidArgument, "INVALID_FIELD")
		})
	}
}

func TestRPC_ClientStreamingNeedsGRPCPort(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	conn, err := grpc.NewClient(strings.TrimPrefix(f.url, "http://"), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	for _, method := range []string{
		fanfarev1.FanfareService_PublishPipeline_FullMethodName,
		fanfarev1.FanfareService_Session_FullMethodName,
		fanfarev1.TaskService_Work_FullMethodName,
		"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
	} {
		// The server must return the error without waiting for the client to finish sending.
		call, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		require.NoError(t, err)
		err = call.RecvMsg(new(fanfarev1.SessionResponse))
		require.Equal(t, codes.Unimplemented, status.Code(err), method)
		require.ErrorContains(t, err, "gRPC port")

		for name, protocol := range rpcProtocols {
			client := newRPCClient[fanfarev1.SessionRequest, fanfarev1.SessionResponse](t, protocol, f.url+method)
			_, err := client.CallClientStream(t.Context()).CloseAndReceive()
			require.Equal(t, connect.CodeUnimplemented, connect.CodeOf(err), "%s: %v", name, err)
			require.ErrorContains(t, err, "gRPC port", name)
		}
	}

	// Other RPCs work on the same connection.
	health, err := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
	require.NoError(t, err)
	require.Equal(t, grpc_health_v1.HealthCheckResponse_SERVING, health.GetStatus())
}

func TestRPC_LogsRealPeerAddress(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{AllowForwarded: true})
	spoofedHeader := withHeader("X-Forwarded-For", "192.0.2.1")
	get(t, f.url+"/v1/streams/get?channel=missing", spoofedHeader)
	send(t, f.url+fanfarev1.FanfareService_CloseStream_FullMethodName, "{}", spoofedHeader)
	for _, method := range []string{"GetStream", "CloseStream"} {
		f.awaitLog(t, "grpc.method="+method, "peer.address=127.0.0.1:", "peer.via=http")
	}
	require.NotContains(t, f.logs.String(), "192.0.2.1")
	require.NotContains(t, f.logs.String(), "bufconn")
}

func TestRouter_ServesEventStreamsOverHTTP1AndHTTP2(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	url, http2Client := f.url+"/v1/events/chat%2Fmessages/lobby", newHTTP2Client(t)
	streams := []*eventStream{openEventStream(t, http1Client, url)}
	for range 30 {
		streams = append(streams, openEventStream(t, http2Client, url))
	}
	for _, stream := range streams {
		for name, want := range map[string]string{
			"Content-Type": "text/event-stream", "X-Accel-Buffering": "no", "Cache-Control": "no-transform",
			"Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff",
		} {
			require.Contains(t, stream.header.Get(name), want, name)
		}
		stream.skipTo("fanfare.caught_up")
	}
	f.publish(t, "chat/messages", "lobby", "hello")
	for _, stream := range streams {
		require.Equal(t, "hello", stream.nextFrame())
	}
	require.Equal(t, 200, roundTrip(t, http2Client, f.url+"/healthz", "").StatusCode)
	f.closeStream(t, "chat/messages", "lobby")
	for _, stream := range streams {
		stream.skipTo("fanfare.closed")
		require.Empty(t, stream.readToEnd())
	}
}

func TestRouter_RedirectsToConsoleByRelativePath(t *testing.T) {
	t.Parallel()
	r := roundTrip(t, http1Client, newFixture(t, Config{}).url, "")
	require.Equal(t, 200, r.StatusCode)
	require.Contains(t, r.Header.Get("Content-Type"), "text/html")
	require.Equal(t, "console/", r.Request.Response.Header.Get("Location"))
}

type openAPIParameter struct {
	Name, In string
	Ref      string `json:"$ref"`
}

type openAPIDocument struct {
	Paths      map[string]map[string]struct{ Parameters []openAPIParameter }
	Components struct {
		Parameters map[string]openAPIParameter
		Schemas    map[string]struct {
			Type       string
			Properties map[string]any
			Required   []string
		}
	}
}

func (d openAPIDocument) queryParameters(path string) (names []string) {
	for _, p := range d.Paths[path]["get"].Parameters {
		if p.Ref != "" {
			p = d.Components.Parameters[strings.TrimPrefix(p.Ref, "#/components/parameters/")]
		}
		if p.In == "query" {
			names = append(names, p.Name)
		}
	}
	return names
}

func TestOpenAPI_MatchesRoutes(t *testing.T) {
	t.Parallel()
	f := newAuthFixture(t)
	token := withToken(f.readerToken)
	servedDocument := get(t, f.url+"/openapi.json").body
	require.Equal(t, string(openapi.Document), servedDocument)
	var doc openAPIDocument
	require.NoError(t, json.Unmarshal(openapi.Document, &doc))

	t.Run("every HTTP transcoding rule is documented", func(t *testing.T) {
		var config struct {
			Rules []struct{ Get, Post, Patch string }
		}
		require.NoError(t, json.Unmarshal(openapi.Rules, &config))
		require.NotEmpty(t, config.Rules)
		for _, rule := range config.Rules {
			for method, path := range map[string]string{"get": rule.Get, "post": rule.Post, "patch": rule.Patch} {
				if path != "" {
					assert.Contains(t, doc.Paths[path], method, path)
				}
			}
		}
	})
	t.Run("every documented operation is routed", func(t *testing.T) {
		for path, operations := range doc.Paths {
			for method := range operations {
				// The body is invalid JSON, because only the routing matters here.
				r := roundTrip(t, http1Client, f.url+path, "{", token, withMethod(strings.ToUpper(method)))
				assert.NotContains(t, []int{401, 404, 405}, r.StatusCode, "%s %s", method, path)
			}
		}
	})
	t.Run("a position is documented as a single query parameter", func(t *testing.T) {
		require.Contains(t, doc.queryParameters("/v1/frames"), "after")
		require.NotContains(t, doc.queryParameters("/v1/frames"), "after.epoch")
	})
	t.Run("schemas use the JSON mapping of the REST API", func(t *testing.T) {
		require.Equal(t, "string", doc.Components.Schemas["Position"].Type)
		for name, schema := range doc.Components.Schemas {
			assert.Equal(t, schema.Properties["payload"] != nil, schema.Properties["payload_base64"] != nil, name)
			for property := range schema.Properties {
				assert.Equal(t, strings.ToLower(property), property, name)
			}
		}
	})
	t.Run("every request body has required fields, which exist", func(t *testing.T) {
		for name, schema := range doc.Components.Schemas {
			if strings.HasSuffix(name, "Request") {
				assert.NotEmpty(t, schema.Required, name)
			}
			for _, field := range schema.Required {
				assert.Contains(t, schema.Properties, field, name)
			}
		}
	})
	t.Run("unsigned parameters have a minimum", func(t *testing.T) {
		require.Regexp(t, `"name": "limit",\s+"schema": {[^}]*"minimum": 0`, servedDocument)
	})
	t.Run("documented event stream parameters match the accepted parameters", func(t *testing.T) {
		// The error for an unknown parameter ends with a list of the valid ones.
		problem := get(t, f.url+"/v1/events?channel=c&bogus=1", token).requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
		validNames := strings.Split(regexp.MustCompile(`(\w+, )+\w+$`).FindString(problem.Message), ", ")
		require.ElementsMatch(t, validNames, doc.queryParameters("/v1/events"))
		require.ElementsMatch(t, validNames, append(doc.queryParameters("/v1/events/{channel}/{scope}"), "channel", "scope", "stream"))
		require.Contains(t, servedDocument, "fanfare.heartbeat")
	})
}

func TestUnavailableHandler(t *testing.T) {
	t.Parallel()
	const allowedOrigin = "https://app.example.com"
	server := httptest.NewServer(unavailableHandler(http.NotFoundHandler(), sse.Config{AllowedOrigins: []string{allowedOrigin}},
		transcode.Problem{Reason: "STORE_UNAVAILABLE", Message: "starting"}))
	defer server.Close()

	t.Run("RPCs get a retryable error", func(t *testing.T) {
		r := send(t, server.URL+"/v1/publish", "{}")
		problem := r.requireJSONError(t, 503, "unavailable", "STORE_UNAVAILABLE")
		require.Equal(t, "starting", problem.Message)
		require.EqualValues(t, 1000, problem.RetryInMillis)
		require.Equal(t, "1", r.header.Get("Retry-After"))
		send(t, server.URL+"/v1/events/c/s", "x").requireJSONError(t, 503, "unavailable", "STORE_UNAVAILABLE")
	})
	t.Run("event streams reconnect at the same position", func(t *testing.T) {
		r := get(t, server.URL+"/v1/events?channel=c", withHeader("Last-Event-ID", "1-7"))
		require.Equal(t, 200, r.status)
		require.Equal(t, "text/event-stream", r.header.Get("Content-Type"))
		require.Contains(t, r.body, "retry: ")
		for event, err := range gosse.Read(strings.NewReader(r.body), nil) {
			require.NoError(t, err)
			require.Equal(t, "1-7", event.LastEventID)
		}
	})
	t.Run("responses carry CORS headers", func(t *testing.T) {
		for _, path := range []string{"/v1/events?channel=c", "/v1/events/c/s", "/v1/publish"} {
			url := server.URL + path
			header := get(t, url, withHeader("Origin", allowedOrigin)).header
			require.Equal(t, allowedOrigin, header.Get("Access-Control-Allow-Origin"), path)
			require.Equal(t, "true", header.Get("Access-Control-Allow-Credentials"), path)
			for _, origin := range []string{"https://attacker.example", ""} {
				require.Empty(t, get(t, url, withHeader("Origin", origin)).header.Get("Access-Control-Allow-Origin"), path)
			}
			r := preflight(t, url, http.MethodGet, allowedOrigin)
			require.Less(t, r.status, 300, path)
			require.Equal(t, allowedOrigin, r.header.Get("Access-Control-Allow-Origin"), path)
		}
	})
}

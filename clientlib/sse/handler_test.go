package sse_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestHandler_Methods(t *testing.T) {
	f, _ := newFakeFixture(t, sse.Config{})
	for _, c := range []struct {
		method, target string
		want           int
	}{
		{http.MethodHead, streamPath, 200},
		{http.MethodHead, streamPath + "?after=x", 400},
		{http.MethodOptions, streamPath, 204},
		{http.MethodPost, streamPath, 405},
		{http.MethodDelete, streamPath, 405},
		{http.MethodGet, "/v1/streams2", 404},
		{http.MethodGet, "/", 404},
	} {
		w := recordResponse(f, c.method, c.target)
		require.Equal(t, c.want, w.Code, "%+v", c)
		if c.want >= 404 {
			require.Equal(t, "unimplemented", decodeError(t, w).Code)
		}
		if c.want == 405 {
			require.Equal(t, "GET, HEAD, OPTIONS", w.Header().Get("Allow"))
		}
	}
	require.Zero(t, f.Stats().Streams, "HEAD must not subscribe")
}

// failWith returns an Authorize function that returns the current value of *err.
func failWith(err *error) func(*http.Request, []clientlib.Stream) (sse.Grant, error) {
	return func(*http.Request, []clientlib.Stream) (sse.Grant, error) { return sse.Grant{}, *err }
}

func TestNew_RequiresAuthorize(t *testing.T) {
	_, client := startUpstream(t)
	require.Panics(t, func() { sse.New(client, sse.Config{}) })
}

func TestHandler_AuthorizeErrors(t *testing.T) {
	var authErr error
	f, _ := newFakeFixture(t, sse.Config{Authorize: failWith(&authErr)})
	rejectHandler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { f.Reject(w, r, authErr) })
	deniedBody := errorBody{Code: "permission_denied", Reason: "PERMISSION_DENIED"}
	for _, c := range []struct {
		err    error
		status int
		body   errorBody
	}{
		{&sse.Rejection{Status: 401, Message: "log in", Cause: assert.AnError}, 401, errorBody{Code: "unauthenticated", Reason: "UNAUTHENTICATED", Message: "log in"}},
		{&sse.Rejection{Status: 401, Reason: "TOKEN_EXPIRED"}, 401, errorBody{Code: "unauthenticated", Reason: "TOKEN_EXPIRED"}},
		{fmt.Errorf("wrapped: %w", &sse.Rejection{Status: 403}), 403, deniedBody},
		{&sse.Rejection{}, 403, deniedBody},
		{&sse.Rejection{Status: 500}, 403, deniedBody},
	} {
		authErr = c.err
		for _, h := range []http.Handler{f, rejectHandler} {
			w := recordResponse(h, http.MethodGet, streamPath)
			require.Equal(t, c.status, w.Code)
			require.Equal(t, c.body, decodeError(t, w))
			require.Equal(t, c.status == 401, w.Header().Get("WWW-Authenticate") == "Bearer")
		}
	}

	// EventSource stops reconnecting after an error status, so the stream endpoint reports a
	// transient error with a reconnect event. Other endpoints, which call Reject, respond
	// with 503.
	authErr = assert.AnError
	f.open("/v1/events?stream=a/1&stream=b/2", "Last-Event-ID", "1-2,3-4").expectReconnect("UNAVAILABLE", "1-2,3-4")
	w := recordResponse(rejectHandler, http.MethodPost, "/v1/signed-url")
	require.Equal(t, http.StatusServiceUnavailable, w.Code)
	require.Equal(t, "UNAVAILABLE", decodeError(t, w).Reason)
	require.NotEmpty(t, w.Header().Get("Retry-After"))
}

func TestHandler_NilClientSendsReconnectWithJitter(t *testing.T) {
	// Authorize must not be called. If it is, this error causes a 403, which fails the test.
	var authErr error = &sse.Rejection{}
	f := serveOn(t, newPipeListener(), nil, sse.Config{Retry: time.Minute, Authorize: failWith(&authErr)})
	delays := map[time.Duration]bool{}
	for range 20 {
		b := f.open(streamPath, "Last-Event-ID", "5-7")
		b.expectReconnect("UNAVAILABLE", "5-7")
		require.InDelta(t, 2, b.parser.retry.Minutes(), 1, "the retry delay must be between 1 and 3 minutes")
		delays[b.parser.retry] = true
	}
	require.GreaterOrEqual(t, len(delays), 15, "jitter must give most clients different retry delays")
}

func TestHandler_MaxConnections(t *testing.T) {
	f, upstream := newFakeFixture(t, sse.Config{MaxConnections: 1})
	b := f.openCaughtUp(streamPath)
	f.open(streamPath).expectReconnect("LIMIT_REACHED", "")
	upstream.publish(1)
	b.expect("1-1")
}

func TestHandler_BeginMayReturnNilEnd(t *testing.T) {
	f, _ := newFakeFixture(t, sse.Config{Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) {
		return sse.Grant{Begin: func() (end func(), err error) { return end, nil }}, nil
	}})
	ctx, disconnect := context.WithCancel(t.Context())
	disconnect()
	require.NotPanics(t, func() {
		f.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodGet, streamPath, nil))
	})
}

func TestHandler_Drain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, upstream := newFakeFixture(t, sse.Config{WriteTimeout: time.Second})
		upstream.publish(1)
		var browsers []*browser
		for range 20 {
			browsers = append(browsers, f.openCaughtUp(streamPath))
		}
		f.openCaughtUp(streamPath) // This client stops reading, so Drain waits for the write timeout.
		ctx := clienttest.Context(t)
		var wg sync.WaitGroup
		wg.Go(func() { f.Drain(ctx) })
		delays := map[time.Duration]bool{}
		for _, b := range browsers {
			b.expectReconnect("DRAINING", "1-1")
			delays[b.parser.retry] = true
		}
		require.GreaterOrEqual(t, len(delays), 15, "jitter must give most clients different retry delays")
		wg.Wait()
		require.NoError(t, ctx.Err())
		require.Zero(t, f.Stats().Connections)
		f.open(streamPath, "Last-Event-ID", "1-1").expectReconnect("DRAINING", "1-1")
	})
}

func TestHandler_Close(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, upstream := newFakeFixture(t, sse.Config{WriteTimeout: time.Hour})
		healthyBrowser := f.openCaughtUp(streamPath)
		f.openCaughtUp(streamPath) // This client stops reading, so writing the next frame to it blocks.
		upstream.publish(1)
		healthyBrowser.expect("1-1")
		synctest.Wait()

		start := time.Now()
		go f.Close()
		healthyBrowser.expectEnd()
		f.Close()
		require.Equal(t, time.Second, time.Since(start), "Close must abort the stalled write")
		stats := f.Stats()
		require.Zero(t, stats.Connections)
		require.Zero(t, stats.Streams)
		require.Zero(t, stats.RelayBytes)
		require.Zero(t, stats.Slow)
		require.Contains(t, recordResponse(f, http.MethodGet, streamPath).Body.String(), `"reason":"DRAINING"`)
	})
}

// flushOnlyWriter is like the wrappers of some compression middleware, which have no Unwrap method.
type flushOnlyWriter struct {
	http.ResponseWriter
	http.Flusher
}

type unwrappingWriter struct{ flushOnlyWriter }

func (w unwrappingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func TestHandler_WarnsOnceOfMissingDeadlines(t *testing.T) {
	for _, test := range []struct {
		name     string
		wrap     func(flushOnlyWriter) http.ResponseWriter
		warnings int
	}{
		{"without Unwrap", func(w flushOnlyWriter) http.ResponseWriter { return w }, 1},
		{"with Unwrap", func(w flushOnlyWriter) http.ResponseWriter { return unwrappingWriter{w} }, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var logs testenv.Logs
				f, _ := newFakeFixture(t, sse.Config{Logger: logs.Logger(), Heartbeat: time.Hour}, func(server *http.Server) {
					next := server.Handler
					server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
						next.ServeHTTP(test.wrap(flushOnlyWriter{w, w.(http.Flusher)}), r)
					})
				})
				f.openCaughtUp(streamPath)
				time.Sleep(time.Minute) // longer than the log's sampling interval
				f.openCaughtUp(streamPath)
				require.Len(t, logs.Lines("level=WARN", "write deadlines", "Unwrap"), test.warnings)
			})
		})
	}
}

func TestHandler_LogOmitsCredentials(t *testing.T) {
	var logs testenv.Logs
	signer := newSigner(t, key1)
	f, _ := newFakeFixture(t, sse.Config{Logger: logs.Logger(), Authorize: func(r *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
		if r.Method == http.MethodHead {
			return sse.Grant{}, assert.AnError
		}
		return signer.Verify(r, streams)
	}})
	signedURL := sign(t, signer, streamPath)
	credentials := []string{"Authorization", "Bearer topsecret", "Cookie", "session=topsecret"}
	recordResponse(f, http.MethodHead, signedURL, credentials...)
	require.Equal(t, 400, f.status(signedURL+"&last=x", credentials...))
	require.Equal(t, 401, f.status(signedURL+"x", credentials...))
	f.openCaughtUp(signedURL, credentials...)
	f.Close()
	_, signature, _ := strings.Cut(signedURL, "signature=")
	require.Len(t, logs.Lines(), 2)
	require.NotContains(t, logs.String(), "topsecret")
	require.NotContains(t, logs.String(), signature)
}

func TestHandler_LogRedactsCredentialsInStreamNames(t *testing.T) {
	const signature = "p4SNNvE8ycGOliyq3u9U48e7Hv9yj3zIkHqqAMoNTiU"
	var logs testenv.Logs
	f, _ := newFakeFixture(t, sse.Config{
		Logger: logs.Logger(), SubscriptionLogger: logs.Logger(),
		Authorize: func(_ *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
			return sse.Grant{}, &sse.Rejection{Status: 403, Subject: "ann", Message: "may not read " + streams[0].Scope}
		},
	})
	require.Equal(t, 403, f.status(streamPath+"%253Fsignature%253D"+signature))
	f.Close()
	require.Contains(t, logs.String(), `"SSE request rejected" subject=ann`)
	require.Contains(t, logs.String(), `"subscription rejected" subject=ann channel=`)
	require.NotContains(t, logs.String(), signature)
}

func TestHandler_LogSampling(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs testenv.Logs
		authErr := assert.AnError
		f, _ := newFakeFixture(t, sse.Config{Logger: logs.Logger(), Authorize: failWith(&authErr)})
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		f.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodGet, streamPath, nil))
		require.Empty(t, logs.String(), "errors of disconnected clients are not logged")

		cases := []struct {
			err  error
			want []string
		}{
			{errors.New("issuer down"), []string{"level=ERROR", "issuer down"}},
			{&sse.Rejection{Status: 401, Message: "log in"}, []string{"level=WARN", "reason=UNAUTHENTICATED", "log in"}},
			{&sse.Rejection{Status: 401, Cause: errors.New("unknown key")}, []string{"level=WARN", "reason=UNAUTHENTICATED", "unknown key"}},
			{&sse.Rejection{Status: 401, Reason: "TOKEN_EXPIRED"}, []string{"level=DEBUG", "reason=TOKEN_EXPIRED"}},
			{&sse.Rejection{Status: 403}, []string{"level=WARN", "reason=PERMISSION_DENIED", "peer.address=192.0.2.1:1234"}},
		}
		// Each kind of error is logged once per 5-second window. Its nine repeats are suppressed.
		for window := 1; window <= 2; window++ {
			for _, c := range cases {
				authErr = c.err
				for range 10 {
					recordResponse(f, http.MethodGet, streamPath)
				}
				require.Len(t, logs.Lines(c.want...), window, logs.String())
			}
			time.Sleep(5 * time.Second)
		}
		require.Len(t, logs.Lines("suppressed=9"), len(cases))
	})
}

const appOrigin = "https://app.example.com"

func TestCORS_Origins(t *testing.T) {
	const subdomains = "https://*.example.com"
	for _, c := range []struct {
		allowed      []string
		origin, want string
	}{
		{nil, appOrigin, ""},
		{[]string{appOrigin}, appOrigin, appOrigin},
		{[]string{appOrigin}, "https://evil.example.com", ""},
		{[]string{subdomains}, appOrigin, appOrigin},
		{[]string{subdomains}, "https://a.b.example.com", "https://a.b.example.com"},
		{[]string{subdomains}, "https://example.com", ""},
		{[]string{subdomains}, "https://evilexample.com", ""},
		{[]string{subdomains}, "https://app.example.com.evil.com", ""},
		{[]string{subdomains}, "http://app.example.com", ""},
		{[]string{"*"}, appOrigin, "*"},
		{[]string{appOrigin, "*"}, appOrigin, "*"},
	} {
		h := sse.New(nil, sse.Config{AllowedOrigins: c.allowed})
		const headers = "authorization,baggage,cache-control,hx-request,last-event-id,sentry-trace,traceparent,tracestate"
		preflight := recordResponse(h, http.MethodOptions, streamPath, "Origin", c.origin, "Access-Control-Request-Method", "GET", "Access-Control-Request-Headers", headers)
		if c.want != "" {
			require.Equal(t, headers, preflight.Header().Get("Access-Control-Allow-Headers"))
			require.Equal(t, "7200", preflight.Header().Get("Access-Control-Max-Age"))
		}
		for code, w := range map[int]*httptest.ResponseRecorder{
			200: recordResponse(h, http.MethodGet, streamPath, "Origin", c.origin),
			204: preflight,
			400: recordResponse(h, http.MethodHead, streamPath+"?last=x", "Origin", c.origin),
			404: recordResponse(h, http.MethodGet, "/unknown", "Origin", c.origin),
		} {
			require.Equal(t, code, w.Code)
			require.Equal(t, c.want, w.Header().Get("Access-Control-Allow-Origin"), "%+v", c)
			require.Equal(t, c.want == c.origin, w.Header().Get("Access-Control-Allow-Credentials") == "true", "%+v", c)
		}
	}
}

func TestCheckOrigins(t *testing.T) {
	for _, origin := range []string{
		"https://*", "https://*.com", "https://*.", "*://app.example.com", "https*", "*.example.com", "https://*example.com", "https://app.*", "https://app.*.com",
		"https://*.*.example.com", "https://*.example.*", "https://*.example.com:*", "https://app*.example.com", "https://*.0.1", "https://*..com", "https://*.example.",
		"**", "", "app.example.com", "https://app.example.com/", "https://user@app.example.com", "https://*.example.com/x",
		"https://app.example.com:65536", "https://a.example,b.example", "https://app%2Eexample",
	} {
		require.ErrorContains(t, sse.CheckOrigins([]string{appOrigin, origin}), strconv.Quote(origin))
	}
	for _, origin := range []string{"*", "https://app.example.com", "https://*.example.com", "https://*.app.example.com:8443", "http://localhost:3000", "http://127.0.0.1:8080", "http://[::1]:8080", "capacitor://localhost", "http://my_app", "https://*.пример.рф"} {
		assert.NoError(t, sse.CheckOrigins([]string{origin}))
	}
	require.Panics(t, func() { sse.New(nil, sse.Config{AllowedOrigins: []string{"https://*"}}) })
}

// The fixture's server has no ReadTimeout, as is common for servers of event streams.
func TestHandler_UnsentBodyTimesOut(t *testing.T) {
	for name, request := range map[string]string{
		"stream":         "GET " + streamPath,
		"limit reached":  "GET /v1/events/limited",
		"forbidden":      "GET /v1/events/forbidden",
		"invalid":        "GET " + streamPath + "?invalid",
		"not found":      "GET /unknown",
		"head":           "HEAD " + streamPath,
		"CORS preflight": "OPTIONS " + streamPath,
		"wrong method":   "POST " + streamPath,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, _ := newFakeFixture(t, sse.Config{
					WriteTimeout:   time.Second,
					AllowedOrigins: []string{"https://app.example"},
					Authorize: func(_ *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
						switch streams[0].Channel {
						case "limited":
							return sse.Grant{Begin: func() (func(), error) { return nil, errors.New("limit reached") }}, nil
						case "forbidden":
							return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden}
						}
						return sse.Grant{}, nil
					},
				})
				conn := f.rawRequest(request + " HTTP/1.1\r\nHost: test\r\nOrigin: https://app.example\r\n" +
					"Access-Control-Request-Method: GET\r\nContent-Length: 10\r\n\r\n")
				synctest.Wait()
				require.Zero(t, f.Stats().Connections)
				_, err := io.ReadAll(conn)
				require.NoError(t, err, "the server closes the connection")
			})
		})
	}
}

func TestHandler_StreamOutlivesBodyTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{WriteTimeout: time.Second})
		conn := f.rawRequest("GET " + streamPath + " HTTP/1.1\r\nHost: test\r\nContent-Length: 2\r\n\r\n{}")
		readThrough(t, conn, "caught_up")
		time.AfterFunc(2*time.Second, func() { server.publish(1) })
		readThrough(t, conn, "id: 1-1")
	})
}

package gateway

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestWithSecurityAndRecovery_RecoversFromPanics(t *testing.T) {
	t.Parallel()
	var logs testenv.Logs
	server := httptest.NewUnstartedServer(withSecurityAndRecovery(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/partial" {
			_, _ = io.WriteString(w, "partial")
			w.(http.Flusher).Flush()
		}
		panic("injected failure")
	}), logs.Logger()))
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetHTTP1(true)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	defer server.Close()

	for _, client := range []*http.Client{http1Client, newHTTP2Client(t)} {
		r := roundTrip(t, client, server.URL, "")
		// Ignore the read error: the server may abort the response after it has sent the
		// complete body.
		body, _ := io.ReadAll(r.Body)
		response{status: r.StatusCode, body: string(body)}.requireJSONError(t, 500, "internal", "")

		body, err := io.ReadAll(roundTrip(t, client, server.URL+"/partial", "").Body)
		require.Error(t, err, "a partial response must not look complete")
		require.Equal(t, "partial", string(body))

		for _, path := range []string{"/v1/events?channel=c", "/v1/events/c/s"} {
			_, err := client.Get(server.URL + path)
			require.Error(t, err, "the request must be aborted, because an error status would stop an EventSource from reconnecting")
		}
	}
	require.Len(t, logs.Lines("injected failure"), 8) // 2 clients with 4 requests each
}

func TestCORS_WildcardOrigins(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		pattern, origin              string
		wantAllowed, wantCredentials bool
	}{
		{"*", "https://attacker.example", true, false},
		{"https://*.example.com", "https://app.example.com", true, true},
		{"https://*.example.com", "https://attacker.example", false, false},
		{"https://*.example.com", "https://attackerexample.com", false, false},
	} {
		r := httptest.NewRequest(http.MethodPost, signPath, nil)
		r.Header.Set("Origin", tc.origin)
		w := httptest.NewRecorder()
		corsMiddleware([]string{tc.pattern}, true)(http.NotFoundHandler()).ServeHTTP(w, r)
		assert.Equal(t, tc.wantAllowed, w.Header().Get("Access-Control-Allow-Origin") != "", "%+v", tc)
		assert.Equal(t, tc.wantCredentials, w.Header().Get("Access-Control-Allow-Credentials") != "", "%+v", tc)
	}
}

func TestLoopbackOnly_ChecksHostAndOrigin(t *testing.T) {
	t.Parallel()
	handler := LoopbackOnly(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}), originMatcher([]string{"https://allowed.example"}), "")
	for _, tc := range []struct {
		host, origin string
		status       int
	}{
		{"localhost", "", 200},
		{"LocalHost:7480", "", 200},
		{"127.0.0.1", "", 200},
		{"127.0.0.1:7480", "", 200},
		{"127.8.9.10:7480", "", 200},
		{"[::1]", "", 200},
		{"[::1]:7480", "", 200},
		{"[::ffff:127.0.0.1]:7480", "", 200},
		{"", "", 200}, // HTTP/1.0 does not require a Host header
		{"localhost", "http://localhost:3000", 200},
		{"localhost", "http://[::1]:3000", 200},

		{"evil.example", "", 403},
		{"evil.example:7480", "", 403},
		{"localhost.evil.example", "", 403},
		{"127.0.0.1.evil.example:7480", "", 403},
		{"evil.example@127.0.0.1", "", 403},
		{"0.0.0.0:7480", "", 403}, // any web page can reach this machine through 0.0.0.0
		{"[::]:7480", "", 403},
		{"192.168.1.7:7480", "", 403},
		{"10.0.0.7", "", 403},
		{"2130706433", "", 403}, // 127.0.0.1 as an integer
		{"0x7f.1", "", 403},
		{":7480", "", 403},
		{"localhost", "https://evil.example", 403},
		{"localhost", "null", 403},
		{"localhost", "http://", 403},
		{"localhost", "%", 403},
	} {
		r := httptest.NewRequest(http.MethodGet, "/healthz", nil)
		r.Host = tc.host
		if tc.origin != "" {
			r.Header.Set("Origin", tc.origin)
		}
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, r)
		assert.Equal(t, tc.status, w.Code, "%+v", tc)
	}
}

func TestLoopbackOnly_CoversAllRoutes(t *testing.T) {
	t.Parallel()
	const allowedOrigin, attackerOrigin = "https://app.allowed.example", "https://attacker.example"
	f := newFixture(t, Config{LoopbackOnly: true, AllowedOrigins: []string{"https://*.allowed.example"}})
	for path, body := range map[string]string{
		"/v1/publish":    publishBody("c", "s", "x"),
		publishMethod:    `{"frame": {"channel": "c"}}`,
		"/v1/streams":    "",
		"/console/":      "",
		"/v1/events/c/s": "",
	} {
		send(t, f.url+path, body, withHost("attacker.example:7480")).requireJSONError(t, 403, "permission_denied", "")
		send(t, f.url+path, body, withHeader("Origin", attackerOrigin)).requireJSONError(t, 403, "permission_denied", "")
		assert.Equal(t, 200, roundTrip(t, http1Client, f.url+path, body, withHeader("Origin", allowedOrigin)).StatusCode, path)
	}

	r := preflight(t, f.url+"/v1/publish", http.MethodPost, allowedOrigin)
	require.Less(t, r.status, 300)
	require.Equal(t, allowedOrigin, r.header.Get("Access-Control-Allow-Origin"))
	require.Contains(t, r.header.Get("Access-Control-Allow-Headers"), "authorization")
	require.Empty(t, preflight(t, f.url+"/v1/publish", http.MethodPost, attackerOrigin).header.Get("Access-Control-Allow-Origin"))
}

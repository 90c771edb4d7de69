package main

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func newServer(t *testing.T) *httptest.Server {
	t.Helper()
	pool, _ := newChat(t)
	server := httptest.NewServer((&appServer{pool: pool, name: "chat-1", logger: slog.New(slog.DiscardHandler)}).handler())
	t.Cleanup(server.Close)
	return server
}

// request sends an HTTP request and returns the response's status code and body. headers
// are name/value pairs.
func request(t *testing.T, method, url, body string, headers ...string) (int, string) {
	t.Helper()
	r, err := http.NewRequestWithContext(testContext(t), method, url, strings.NewReader(body))
	require.NoError(t, err)
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	response, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.StatusCode, string(text)
}

func requireStatus(t *testing.T, want int, method, url, body string, headers ...string) {
	t.Helper()
	status, response := request(t, method, url, body, headers...)
	require.Equal(t, want, status, "%s %s: %s", method, url, response)
}

func messageJSON(key, author, body string) string {
	return `{"key":"` + key + `","author":"` + author + `","body":"` + body + `"}`
}

func TestAppServer_RejectsInvalidRequests(t *testing.T) {
	server := newServer(t)
	key := newKey()
	for _, test := range []struct {
		path, body string
		status     int
		want       string
	}{
		{"/rooms/lobby/messages", "hello", 400, "JSON"},
		{"/rooms/lobby/messages", messageJSON("7", "Ann", "hello"), 400, "invalid key"},
		{"/rooms/lobby/messages", messageJSON(key, "", "hello"), 400, "invalid author: 0 characters"},
		{"/rooms/lobby/messages", messageJSON(key, strings.Repeat("é", 41), "hello"), 400, "invalid author: 41 characters"},
		{"/rooms/lobby/messages", messageJSON(key, `A\nB`, "hello"), 400, "author: contains control character U+000A"},
		{"/rooms/lobby/messages", messageJSON(key, "Ann", `  \n `), 400, "invalid body: 0 characters"},
		{"/rooms/lobby/messages", messageJSON(key, "Ann", `a\u0000b`), 400, "body: contains control character U+0000"},
		{"/rooms/lobby/messages", messageJSON(key, "Ann", strings.Repeat("x", 4001)), 400, "invalid body: 4001 characters"},
		{"/rooms/lobby/messages", messageJSON(key, "Ann", strings.Repeat("x", 100_000)), 413, "65536 bytes"},
		{"/rooms/missing/messages", messageJSON(key, "Ann", "hello"), 404, "room not found"},
		{"/rooms/a%00b/messages", messageJSON(key, "Ann", "hello"), 404, "room not found"},
		{"/token", `{"name":" "}`, 400, "invalid name: 0 characters"},
		{"/token", `{"name":"service:edge"}`, 400, "is reserved"},
	} {
		status, response := request(t, http.MethodPost, server.URL+test.path, test.body)
		require.Equal(t, test.status, status, "%s %.60s", test.path, test.body)
		require.Contains(t, response, test.want)
	}
	// None of the rejected messages was stored.
	status, response := request(t, http.MethodGet, server.URL+"/rooms/lobby/history", "")
	require.Equal(t, http.StatusOK, status)
	require.Contains(t, response, `"messages":[]`)

	requireStatus(t, http.StatusForbidden, http.MethodPost, server.URL+"/rooms/lobby/messages", messageJSON(key, "Ann", "hello"), "Sec-Fetch-Site", "cross-site")
	for _, path := range []string{"/rooms/missing", "/rooms/missing%2f..", "/rooms/"} {
		requireStatus(t, http.StatusNotFound, http.MethodGet, server.URL+path, "")
	}
}

func TestAppServer_EscapesHTML(t *testing.T) {
	server := newServer(t)
	author, body := `<img src=x onerror=alert(1)>`, `</p><script>alert(2)</script>\n\" onclick=\"alert(3)`
	requireStatus(t, http.StatusCreated, http.MethodPost, server.URL+"/rooms/lobby/messages", messageJSON(newKey(), author, body))
	status, page := request(t, http.MethodGet, server.URL+"/rooms/lobby", "")
	require.Equal(t, http.StatusOK, status)
	require.Contains(t, page, "&lt;img src=x onerror=alert(1)&gt;")
	require.Contains(t, page, "&lt;script&gt;alert(2)")
	for _, markup := range []string{"<img", "<script>", `" onclick="`} {
		require.NotContains(t, page, markup)
	}
}

func TestCommand_InvalidArguments(t *testing.T) {
	t.Setenv("FANFARE_STORE", "")
	for _, test := range []struct {
		args []string
		want string
	}{
		{[]string{"serve"}, "--database"},
		{[]string{"serve", "--database", "postgres://x", "--jwt-secret-file", "/missing"}, "--jwt-secret-file"},
		{[]string{"demo"}, "--database"},
		{[]string{"demo", "extra"}, "extra"},
		{[]string{"demo", "--database", "postgres://x", "--fanfare", "/missing/fanfare"}, "/missing/fanfare"},
		{[]string{"demo", "--database", "postgres://x", "--fanfare", "/bin/sh", "--nginx", "/bin/sh", "--nginx-config", "../../deploy/nginx", "--site", "no-port"}, "--site"},
		{[]string{"demo", "--database", "postgres://x", "--fanfare", "/bin/sh", "--nginx", "/bin/sh", "--nginx-config", "/missing"}, "/missing/fanfare-events.conf"},
	} {
		command := newCommand()
		command.SetArgs(test.args)
		command.SetErr(io.Discard)
		require.ErrorContains(t, command.ExecuteContext(testContext(t)), test.want, test.args)
	}
}

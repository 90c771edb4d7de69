package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/auth"
)

// secretFile is a file with a secret that tokens are signed with, and its key.
func secretFile(t *testing.T) (path string, key auth.Key) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "secret")
	secret := []byte(strings.Repeat("0123456789abcdef", 4))
	require.NoError(t, os.WriteFile(path, secret, 0o600))
	key, err := auth.ParseSecret("", secret)
	require.NoError(t, err)
	return path, key
}

func signToken(t *testing.T, key auth.Key, lifetime time.Duration, permissions auth.Permissions) string {
	t.Helper()
	token, err := auth.Sign(key, auth.Grant{Subject: "ann", Lifetime: lifetime, Permissions: permissions})
	require.NoError(t, err)
	return token
}

// A token is shown by header or cookie, or a URL is signed for a short time: each lets a
// What is wrong with the flags of HTTP is told with their names, and no key.
func TestHTTPFlags(t *testing.T) {
	short := filepath.Join(t.TempDir(), "short")
	require.NoError(t, os.WriteFile(short, []byte("hunter2"), 0o600))
	key := writeFile(t, "key", strings.Repeat("k", 32))
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"serve", "--http-max-connections", "0"}, "--http-max-connections must be from 1 to"},
		{[]string{"serve", "--http-retry", "99ms"}, "--http-retry must be from 100ms to 1h"},
		{[]string{"edge", "--http-retry", "61m"}, "--http-retry must be from 100ms to 1h"},
		{[]string{"serve", "--http-allowed-origin", "app.example.com"}, "--http-allowed-origin"},
		{[]string{"serve", "--http-allowed-origin", "https://app.example.com/path"}, "--http-allowed-origin"},
		{[]string{"serve", "--http-allowed-origin", "https://*"}, "a * stands for"},
		{[]string{"edge", "--http-allowed-origin", "https://*.com"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "https://app*.example.com"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "https://*example.com"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "https://app.example.com:*"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "https://app.example.*"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "*://app.example.com"}, "a * stands for"},
		{[]string{"serve", "--http-allowed-origin", "https://*.*.example.com"}, "a * stands for"},
		{[]string{"serve", "--http-cookie", "a b"}, "--http-cookie"},
		{[]string{"serve", "--signed-url-key-file", short}, "has 7 bytes, the least is 32"},
		{[]string{"serve", "--signed-url-key-file", short + "er"}, "--signed-url-key-file"},
		{[]string{"serve", "--http-cookie", "session"}, "--http-cookie holds a token"},
		{[]string{"serve", "--signed-url-key-file", key}, "--signed-url-key-file is for what a token allows"},
		{[]string{"edge", "--http", "off"}, "--http off"},
		{[]string{"edge", "--http", "0.0.0.0:0"}, "--insecure-allow-remote"},
		{[]string{"edge", "--server", "http://127.0.0.1:7420"}, "without http://"},
		{[]string{"edge", "--server", ""}, "--server must not be empty"},
		{[]string{"edge", "--server", "localhost"}, "did you mean localhost:7420?"},
		{[]string{"edge", "--http-cookie", "session"}, "--http-cookie holds a token"},
		{[]string{"edge", "--drain-delay", "-1s"}, "--drain-delay"},
		{[]string{"edge", "extra"}, "takes no arguments"},
	} {
		r := command(t, "", c.args...)
		if r.code != exitUsage || !strings.Contains(r.stderr, c.want) || strings.Contains(r.stderr, "hunter2") {
			t.Errorf("%q: exit code %d, %q", c.args, r.code, r.stderr)
		}
	}
}

// jsonOf is a page's document.
func jsonOf[T any](t *testing.T, p page) (document T) {
	t.Helper()
	if err := json.Unmarshal([]byte(p.body), &document); err != nil {
		t.Errorf("%v in %.300s", err, p.body)
	}
	return document
}

package forwarded

import (
	"bufio"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestCheckHTTP(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name, version, header string
		refused               bool
	}{
		{"direct", "1.1", "Connection: close", false},
		{"ab", "1.0", "User-Agent: ApacheBench/2.3", false},
		{"link on another site", "1.1", "Sec-Fetch-Site: cross-site\nReferer: https://example.com/", false},
		{"Vite", "1.1", "Sec-Fetch-Site: same-origin\nReferer: http://app.localhost:5173/", false},
		{"Vite with xfwd", "1.1", "X-Forwarded-For: ::ffff:127.0.0.1\nX-Forwarded-Host: localhost:5173", false},
		{"two local proxies", "1.1", "X-Forwarded-For: ::1, 127.0.0.1:50000", false},
		{"local Caddy with a name", "1.1", "X-Forwarded-For: 127.0.0.1\nX-Forwarded-Host: shop.test\nVia: 1.1 Caddy", false},
		{"local nginx", "1.0", "Connection: close\nX-Forwarded-For: 127.0.0.1", false},
		{"local host only", "1.1", "X-Forwarded-Host: localhost:3000", false},
		{"local RFC 7239", "1.1", `Forwarded: proto=http;host=shop.test;for="[::1]:4711"`, false},

		{"Caddy, Traefik and tunnels", "1.1", "X-Forwarded-For: 203.0.113.7", true},
		{"private network", "1.1", "X-Forwarded-For: 192.168.1.7", true},
		{"IPv6", "1.1", "X-Forwarded-For: 2001:db8::7", true},
		{"hidden address", "1.1", "X-Forwarded-For: unknown", true},
		{"appended to a local address", "1.1", "X-Forwarded-For: 127.0.0.1, 203.0.113.7", true},
		{"second line, as from HAProxy", "1.1", "X-Forwarded-For: 127.0.0.1\nX-Forwarded-For: 203.0.113.7", true},
		{"tunnel before Vite", "1.1", "X-Forwarded-For: 203.0.113.7,127.0.0.1", true},
		{"Envoy", "1.1", "X-Envoy-External-Address: 203.0.113.7", true},
		{"Akamai", "1.1", "True-Client-IP: 203.0.113.7", true},
		{"Cloudflare before nginx", "1.1", "X-Forwarded-For: 127.0.0.1\nCF-Connecting-IP: 203.0.113.7", true},
		{"nginx with X-Real-IP", "1.1", "X-Real-IP: 203.0.113.7", true},
		{"RFC 7239", "1.1", `Forwarded: for=127.0.0.1, proto=https;For="[2001:db8::7]:4711"`, true},
		{"remote host only", "1.1", "X-Forwarded-Host: example.com", true},
		{"default nginx", "1.0", "Connection: close", true},
		{"page behind default nginx 1.30", "1.1", "Sec-Fetch-Site: same-origin\nReferer: https://example.com/orders", true},
	} {
		r, err := http.ReadRequest(bufio.NewReader(strings.NewReader("GET / HTTP/" + c.version + "\nHost: 127.0.0.1:7480\n" + c.header + "\n\n")))
		require.NoError(t, err)
		if err := CheckHTTP(r); c.refused {
			assert.ErrorContains(t, err, "--insecure-allow-remote", c.name)
		} else {
			assert.NoError(t, err, c.name)
		}
	}
}

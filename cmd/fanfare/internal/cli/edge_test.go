package cli

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const edgeOnFreePort = "edge --http 127.0.0.1:0 --drain-delay 0"

// eventStream reads a Server-Sent Events response line by line.
type eventStream struct {
	t     *testing.T
	lines *bufio.Scanner
}

func openEvents(t *testing.T, url string, headers ...string) eventStream {
	t.Helper()
	response := httpDo(t, http.MethodGet, url, headers...)
	require.Equal(t, http.StatusOK, response.StatusCode)
	return eventStream{t, bufio.NewScanner(response.Body)}
}

// await returns the next line that matches pattern.
func (s eventStream) await(pattern string) string {
	s.t.Helper()
	re := regexp.MustCompile(pattern)
	for s.lines.Scan() {
		if re.MatchString(s.lines.Text()) {
			return s.lines.Text()
		}
	}
	s.t.Fatalf("event stream ended without a match for %q: %v", pattern, s.lines.Err())
	return ""
}

// awaitHealth waits until /healthz responds with the given status and a body that contains
// substring. It returns that body.
func awaitHealth(t *testing.T, url string, status int, substring string) (body string) {
	t.Helper()
	testenv.Eventually(t, "/healthz reports "+substring, func() bool {
		response := httpDo(t, http.MethodGet, url+"/healthz")
		data, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		body = string(data)
		return response.StatusCode == status && strings.Contains(body, substring)
	})
	return body
}

func TestEdge_ServesOnlyEventStreams(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	edge := s.start(edgeOnFreePort)
	for path, want := range map[string]int{
		"/healthz": 200, "/livez": 200, "/fanfare.js": 200, "/v1/events?channel=": 400,
		"/": 404, "/console/": 404, "/v1/streams": 404, "/openapi.json": 404, "/v1/publish": 404, "/fanfare.v1.FanfareService/Publish": 404,
	} {
		require.Equal(t, want, httpStatus(t, edge.url()+path), path)
	}
	require.Equal(t, http.StatusForbidden, httpStatus(t, edge.url()+"/v1/events/c/s", "Host", "attacker.example"))
	events := openEvents(t, edge.url()+"/v1/events/c/s")
	s.mustRun("publish c s --data x")
	events.await("^data: x$")
	edge.stop().expect(exitOK)
	events.await("DRAINING")
}

func TestEdge_WaitsForServer(t *testing.T) {
	t.Parallel()
	edge := newShell(t).withServer(deadAddress).start(edgeOnFreePort)
	edge.await("waiting for a ready server.*" + deadAddress)
	edge.stop().expect(exitOK)
}

func TestEdge_ServerList(t *testing.T) {
	t.Parallel()
	edge := newShell(t).start(edgeOnFreePort, "--server", deadAddress+", "+startServer(t).address)
	awaitHealth(t, edge.url(), http.StatusOK, "")
}

func TestEdge_FailsOver(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	servers := []*server{startServer(t, "--store", database), startServer(t, "--store", database)}
	proxies := []*pgtest.ProxyServer{pgtest.Proxy(t, servers[0].address), pgtest.Proxy(t, servers[1].address)}
	url := newShell(t).start(edgeOnFreePort, "--server", proxies[0].Addr(), "--server", proxies[1].Addr()).url()
	browsers := []eventStream{openEvents(t, url+"/v1/events/c/s"), openEvents(t, url+"/v1/events/c/s")}
	publishAndReceive := func(first, last int) {
		servers[0].withInput(numberedLines("%d", first, last)).mustRun("publish c s --lines")
		for _, browser := range browsers {
			for n := first; n <= last; n++ {
				require.Equal(t, fmt.Sprint("data: ", n), browser.await(`^data: \d`))
			}
		}
	}
	publishAndReceive(1, 20)
	activeIndex := slices.IndexFunc(servers, func(s *server) bool { return strings.Contains(s.mustRun("streams --json"), `"subscribers":1,`) })
	require.NotEqual(t, -1, activeIndex, "both browsers should share one subscription")
	proxies[activeIndex].Refuse()
	proxies[activeIndex].Cut()
	publishAndReceive(21, 40)

	proxies[activeIndex].Restore()
	proxies[1-activeIndex].Refuse()
	proxies[1-activeIndex].Cut()
	publishAndReceive(41, 60)
}

func TestEdge_AuthorizesBrowsersAndRenewsToken(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	secretFile := tempFile(t, testSecret)
	s := startServer(t, "--jwt-secret-file", secretFile, "--jwt-leeway", "0s")
	shortLivedToken := signToken(t, "--edge --subscribe c --expires-in 3s")
	tokenFile := tempFile(t, shortLivedToken)
	url := s.start(edgeOnFreePort, "--token-file", tokenFile, "--jwt-secret-file", secretFile).url() + "/v1/events/c/"
	token := signToken(t, "--subscribe c=s --publish c")
	require.Equal(t, http.StatusUnauthorized, httpStatus(t, url+"s"))
	require.Equal(t, http.StatusForbidden, httpStatus(t, url+"other", "Authorization", "Bearer "+token))

	// On a loaded machine the edge's token can expire before the stream opens, so retry
	// with a new token.
	var events eventStream
	testenv.Eventually(t, "stream opens with a short-lived token", func() bool {
		shortLivedToken = signToken(t, "--edge --subscribe c --expires-in 3s")
		replaceFile(t, tokenFile, shortLivedToken)
		events = openEvents(t, url+"s", "Authorization", "Bearer "+token)
		return events.await("^event: ") != "event: fanfare.reconnect"
	})
	replaceFile(t, tokenFile, signToken(t, "--edge --subscribe c --subject renewed"))
	s.withToken(shortLivedToken).run("subscribe c s").expect(exitFailed, "TOKEN_EXPIRED") // blocks until the old token expires
	s.withToken(token).mustRun("publish c s --data x")
	events.await("^data: x$")
}

func TestEdge_ReportsUnusableToken(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	s := startServer(t, "--jwt-secret-file", tempFile(t, testSecret))
	tokenFile := tempFile(t, "invalid")
	url := s.start(edgeOnFreePort, "--token-file", tokenFile, "--insecure-allow-remote").url()
	awaitHealth(t, url, http.StatusServiceUnavailable, "edge token rejected")
	require.NoError(t, os.Remove(tokenFile))
	require.NotContains(t, awaitHealth(t, url, http.StatusServiceUnavailable, "cannot read edge token"), tokenFile)
	replaceFile(t, tokenFile, signToken(t, "--subscribe other"))
	awaitHealth(t, url, http.StatusOK, `"ready"`)

	// A token with more permissions must take effect even though the edge has already
	// opened a session with the old token.
	openEvents(t, url+"/v1/events/other/s").await("fanfare.caught_up")
	openEvents(t, url+"/v1/events/c/s").await("fanfare.reconnect")
	replaceFile(t, tokenFile, signToken(t, "--subscribe *"))
	testenv.Eventually(t, "edge uses the new token", func() bool {
		return openEvents(t, url+"/v1/events/c/s").await("^event: ") != "event: fanfare.reconnect"
	})
}

func TestEdge_ReportsExpiringToken(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	claims := jwt.MapClaims{
		"iat": time.Now().Add(-24 * time.Hour).Unix(), "exp": time.Now().Add(time.Hour).Unix(),
		"fanfare": `{"subscribe": [{"channel": "c", "scope": "*"}]}`,
	}
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(testSecret))
	require.NoError(t, err)
	tokenFile := tempFile(t, token)
	url := startServer(t, "--jwt-secret-file", tempFile(t, testSecret)).start(edgeOnFreePort, "--token-file", tokenFile, "--insecure-allow-remote").url()
	awaitMetrics(t, url, "fanfare_edge_token_expiring 1")
	awaitHealth(t, url, http.StatusOK, `"ready"`)
	replaceFile(t, tokenFile, signToken(t, "--subscribe c"))
	awaitMetrics(t, url, "fanfare_edge_token_expiring 0")
}

// Without JWT keys the edge cannot identify callers, so it must not issue signed URLs.
func TestEdge_SigningKeyWithoutJWT(t *testing.T) {
	t.Parallel()
	base := startServer(t).start(edgeOnFreePort, "--signed-url-key-file", tempFile(t, testSecret)).url()
	require.Equal(t, http.StatusForbidden, httpDo(t, http.MethodPost, base+"/v1/signed-url").StatusCode)
	require.Equal(t, http.StatusUnauthorized, httpStatus(t, base+"/v1/events/c/s"))
	signer, err := sse.NewSigner([]byte(testSecret))
	require.NoError(t, err)
	signed, err := signer.Sign(&url.URL{Path: "/v1/events", RawQuery: "channel=c&scope=s"}, time.Now().Add(time.Minute))
	require.NoError(t, err)
	openEvents(t, base+signed.String()).await("fanfare.caught_up")
}

func TestEdge_WithoutKeysNeverExposesServerWithKeys(t *testing.T) {
	t.Parallel()
	secretFile := tempFile(t, testSecret)
	token := signToken(t, "--edge --subscribe * --publish * --presence *")
	for network, address := range map[string]string{"tcp": "127.0.0.1:0", "unix": socketAddress(t)} {
		t.Run(network, func(t *testing.T) {
			t.Parallel()
			s := startServer(t, "--jwt-secret-file", secretFile, "--grpc", address)
			s.withToken(token).mustRun("publish c s --data private")

			s.withToken(token).run(edgeOnFreePort).expectError(exitUsage, "has a token but no keys", "--insecure-allow-remote")
			url := s.start(edgeOnFreePort).url()
			require.Equal(t, "event: fanfare.reconnect", openEvents(t, url+"/v1/events/c/s").await("^event: "))
			require.NotEqual(t, http.StatusOK, httpStatus(t, url+"/v1/presence?channel=c&scope=s"))
			awaitHealth(t, url, http.StatusServiceUnavailable, "the edge has no keys")

			public := []shell{s.withToken(token)}
			if network == "unix" {
				public = append(public, s.shell)
			}
			for _, sh := range public {
				openEvents(t, sh.start(edgeOnFreePort, "--insecure-allow-remote").url()+"/v1/events/c/s?from=oldest").await("^data: private$")
				url := sh.start(edgeOnFreePort, "--jwt-secret-file", secretFile).url()
				openEvents(t, url+"/v1/events/c/s?from=oldest", "Authorization", "Bearer "+token).await("^data: private$")
			}
		})
	}
}

func TestEdge_WithoutKeysServesServerWithoutKeysOnUnixSocket(t *testing.T) {
	t.Parallel()
	s := startServer(t, "--grpc", socketAddress(t))
	s.mustRun("publish c s --data x")
	openEvents(t, s.start(edgeOnFreePort).url()+"/v1/events/c/s?from=oldest").await("^data: x$")
}

//go:build caddy

// Package caddy_test tests the Caddyfile with real Caddy and Fanfare processes. Run it
// with make test-caddy, or set FANFARE_TEST_CADDY to a Caddy binary.
package caddy_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

// replica is a running "fanfare serve" process.
type replica struct {
	process    *servicetest.Process
	http, grpc string
}

func startReplica(t *testing.T, database string) *replica {
	t.Helper()
	process, err := servicetest.StartProcess(exec.Command(testenv.Build(t, "cmd/fanfare"), "serve", "--store", database,
		"--grpc", "127.0.0.1:0", "--http", "127.0.0.1:0", "--drain-delay", "0"))
	require.NoError(t, err)
	t.Cleanup(process.Kill)
	address, err := process.AwaitReady(testContext(t))
	require.NoError(t, err)
	banner := regexp.MustCompile(`console on http://(\S+)/`).FindStringSubmatch(process.Log())
	require.NotNil(t, banner, "no HTTP address in log:\n%s", process.Log())
	return &replica{process: process, http: banner[1], grpc: address}
}

// proxy is a running Caddy process with a locally issued certificate.
type proxy struct {
	t       *testing.T
	address string
	client  *http.Client
}

// startCaddy runs Caddy in front of up to three replicas. The Caddyfile lists three
// upstreams; any upstream without a replica is given an unreachable address.
func startCaddy(t *testing.T, replicas ...*replica) *proxy {
	t.Helper()
	binary := os.Getenv("FANFARE_TEST_CADDY")
	require.NotEmpty(t, binary, "FANFARE_TEST_CADDY is not set; run make test-caddy")
	text, err := os.ReadFile("Caddyfile")
	require.NoError(t, err)
	address := pgtest.FreeAddress(t)
	_, port, _ := net.SplitHostPort(address)
	// Adapt the Caddyfile to the test with pairs of old and new text.
	replacements := []string{"fanfare.example.com {", fmt.Sprintf(
		"{\n\tadmin off\n\tskip_install_trust\n\tauto_https disable_redirects\n\thttps_port %s\n}\nlocalhost {\n\ttls internal\n\tbind 127.0.0.1", port)}
	for i := range 3 {
		upstream := &replica{http: pgtest.FreeAddress(t), grpc: pgtest.FreeAddress(t)}
		if i < len(replicas) {
			upstream = replicas[i]
		}
		replacements = append(replacements, fmt.Sprintf("127.0.0.1:748%d", i), upstream.http, fmt.Sprintf("127.0.0.1:742%d", i), upstream.grpc)
	}
	for i := 0; i < len(replacements); i += 2 {
		require.Contains(t, string(text), replacements[i])
		text = bytes.ReplaceAll(text, []byte(replacements[i]), []byte(replacements[i+1]))
	}
	dir := t.TempDir()
	config := filepath.Join(dir, "Caddyfile")
	require.NoError(t, os.WriteFile(config, text, 0o644))
	command := exec.Command(binary, "run", "--config", config)
	command.Env = append(os.Environ(), "XDG_DATA_HOME="+dir, "XDG_CONFIG_HOME="+dir)
	process, err := servicetest.StartProcess(command)
	require.NoError(t, err)
	t.Cleanup(func() {
		process.Kill()
		if t.Failed() {
			t.Logf("Caddy:\n%s", process.Log())
		}
	})
	p := &proxy{t: t, address: net.JoinHostPort("localhost", port), client: &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, ForceAttemptHTTP2: true,
	}}}
	t.Cleanup(p.client.CloseIdleConnections)
	testenv.Eventually(t, "Caddy serves HTTPS", func() bool {
		response, err := p.client.Get("https://" + p.address + "/")
		if err != nil {
			return false
		}
		response.Body.Close()
		return true
	})
	return p
}

// request returns the response's status code and body.
func (p *proxy) request(method, path, body string) (int, string) {
	p.t.Helper()
	request, err := http.NewRequestWithContext(testContext(p.t), method, "https://"+p.address+path, strings.NewReader(body))
	require.NoError(p.t, err)
	request.Header.Set("Content-Type", "application/json")
	response, err := p.client.Do(request)
	require.NoError(p.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(p.t, err)
	return response.StatusCode, string(text)
}

func (p *proxy) publish(payload string) {
	p.t.Helper()
	frame := fmt.Sprintf(`{"frame": {"channel": "orders", "scope": "1", "payload_base64": "%s"}}`, base64.StdEncoding.EncodeToString([]byte(payload)))
	status, text := p.request(http.MethodPost, "/v1/publish", frame)
	require.Equal(p.t, http.StatusOK, status, text)
}

// eventStream is an SSE response. lines is closed when the response ends.
type eventStream struct {
	t     *testing.T
	lines <-chan string
}

func (p *proxy) openStream(lastEventID string) *eventStream {
	p.t.Helper()
	ctx, cancel := context.WithCancel(p.t.Context())
	p.t.Cleanup(cancel)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+p.address+"/v1/events?channel=orders&scope=1", nil)
	require.NoError(p.t, err)
	if lastEventID != "" {
		request.Header.Set("Last-Event-ID", lastEventID)
	}
	response, err := p.client.Do(request)
	require.NoError(p.t, err)
	require.Equal(p.t, http.StatusOK, response.StatusCode)
	lines := make(chan string)
	go func() {
		defer close(lines)
		defer response.Body.Close()
		for scanner := bufio.NewScanner(response.Body); scanner.Scan(); {
			select {
			case lines <- scanner.Text():
			case <-ctx.Done():
				return
			}
		}
	}()
	return &eventStream{t: p.t, lines: lines}
}

// readUntil returns the rest of the next line that starts with prefix, or false if the
// stream ends first.
func (s *eventStream) readUntil(prefix string) (string, bool) {
	s.t.Helper()
	timeout := time.After(testenv.Timeout)
	for {
		select {
		case line, ok := <-s.lines:
			if rest, found := strings.CutPrefix(line, prefix); found && ok {
				return rest, true
			}
			if !ok {
				return "", false
			}
		case <-timeout:
			s.t.Fatalf("timed out waiting for line %q", prefix)
		}
	}
}

// expect reads up to the frame with the given payload and returns its position.
func (s *eventStream) expect(payload string) string {
	s.t.Helper()
	for previous := ""; ; {
		line, ok := s.readUntil("")
		require.True(s.t, ok, "stream ended before %q", payload)
		if previous == "data: "+payload {
			return strings.TrimPrefix(line, "id: ")
		}
		previous = line
	}
}

func TestCaddy_StreamsAndFailsOver(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	a, b := startReplica(t, database), startReplica(t, database)
	p := startCaddy(t, a, b)
	// Caddy's least_conn load balancing sends one stream to each replica.
	streams := []*eventStream{p.openStream(""), p.openStream("")}
	for _, s := range streams {
		_, ok := s.readUntil("event: fanfare.caught_up")
		require.True(t, ok, "stream ended before catching up")
	}
	position := ""
	// Wait for each frame before publishing the next, so that the test times out if the
	// proxy buffers responses.
	publishAndReceive := func(payload string) {
		t.Helper()
		p.publish(payload)
		for _, s := range streams {
			position = s.expect(payload)
		}
	}
	publishAndReceive("one")
	publishAndReceive("two")
	if testenv.Long() {
		time.Sleep(70 * time.Second) // longer than the Caddyfile's read_timeout
	}
	publishAndReceive("three")

	a.process.Kill()
	ended := make(chan int, len(streams))
	for i, s := range streams {
		go func() {
			for range s.lines {
			}
			ended <- i
		}()
	}
	select {
	case <-ended:
	case <-time.After(testenv.Timeout):
		t.Fatal("no stream ended after the replica was killed")
	}
	for n := range 10 {
		p.publish(fmt.Sprint("after kill ", n))
	}
	resumed := p.openStream(position)
	for n := 0; n < 10; {
		got, ok := resumed.readUntil("data: ")
		if strings.HasPrefix(got, "{") {
			continue // control event
		}
		require.True(t, ok)
		require.Equal(t, fmt.Sprint("after kill ", n), got)
		n++
	}
	status, text := p.request(http.MethodGet, "/v1/frames?channel=orders&scope=1", "")
	require.Equal(t, http.StatusOK, status, text)
	require.Equal(t, 3+10, strings.Count(text, `"payload"`), text) // frames from before and after the kill
	b.process.Kill()
}

func TestCaddy_ProxiesGRPC(t *testing.T) {
	t.Parallel()
	a := startReplica(t, "sqlite::memory:")
	p := startCaddy(t, a)
	skipTLSVerify := grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}))
	conn, err := grpc.NewClient(p.address, append(clientlib.DialOptions(), skipTLSVerify)...)
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	health, err := healthpb.NewHealthClient(conn).Check(testContext(t), &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
	require.Equal(t, healthpb.HealthCheckResponse_SERVING, health.GetStatus())
	client := clientlib.New(conn)
	t.Cleanup(func() { client.Close() })
	orders := clientlib.Stream{Channel: "orders", Scope: "1"}
	framesReceived := 0
	for event, err := range client.Subscribe(testContext(t), orders, clientlib.Oldest()).All(testContext(t)) {
		require.NoError(t, err)
		switch event := event.(type) {
		case *clientlib.Frame:
			require.Len(t, event.Payload, 1<<20)
			require.Equal(t, fmt.Sprint(framesReceived), string(event.Payload[:1]))
			framesReceived++
		case *clientlib.CaughtUp:
		default:
			continue
		}
		if framesReceived == 3 {
			return
		}
		// Publish one frame at a time, so that the test times out if the proxy buffers
		// responses.
		payload := make([]byte, 1<<20)
		copy(payload, fmt.Sprint(framesReceived))
		_, err := client.Publish(testContext(t), clientlib.FrameInput{Stream: orders, Payload: payload})
		require.NoError(t, err)
	}
	t.Fatal("subscription ended early")
}

func TestCaddy_AllReplicasDown(t *testing.T) {
	t.Parallel()
	p := startCaddy(t)
	// EventSource stops reconnecting after an error status, so Caddy must answer stream
	// requests with status 200 and a random retry delay.
	retryLines := map[string]bool{}
	for attempt := 0; attempt < 16 && len(retryLines) < 2; attempt++ {
		for line := range p.openStream("").lines {
			require.Regexp(t, `^retry: [1-9][0-9]{3}$`, line)
			retryLines[line] = true
		}
	}
	require.Greater(t, len(retryLines), 1, "retry delay is not randomized")
	status, _ := p.request(http.MethodPost, "/v1/events/orders/1", "x")
	require.GreaterOrEqual(t, status, http.StatusBadGateway, "a failed publish must not look successful")
	for path, want := range map[string]int{
		"/v1/streams/get?channel=orders": http.StatusBadGateway,
		"/healthz":                       http.StatusNotFound,
		"/console/":                      http.StatusNotFound,
		"/":                              http.StatusNotFound,
	} {
		status, text := p.request(http.MethodGet, path, "")
		require.Equal(t, want, status, "%s: %s", path, text)
	}
}

func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	return ctx
}

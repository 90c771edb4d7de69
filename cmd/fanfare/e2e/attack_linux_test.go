//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// maxAnonymousGrowthMiB is how much the attacked process's memory may grow during an
// unauthenticated attack.
const maxAnonymousGrowthMiB = 128

type attack struct {
	name               string
	port               port
	tls, authenticated bool
	// start begins the attack in the background, with n connections, calls or subscriptions.
	start func(d *deployment, n int)
	// size and fullSize are values for n. size is just enough to reach the limit. Long test
	// runs and benchmarks use fullSize. If an attack is too costly for CI, size is zero and
	// normal test runs skip the attack.
	size, fullSize int
	// limit is the expected label of fanfare_rejections_total. It is empty for an attack
	// that is throttled instead of rejected.
	limit string
}

var attacks = []attack{
	{name: "partial_messages", port: grpcPort, start: sendPartialMessages, size: 500, fullSize: 500, limit: "anonymous_memory"},
	{name: "idle_connections", port: grpcPort, start: openIdleConns, size: 300, fullSize: 4000, limit: "anonymous_connections"},
	{name: "tls_handshakes", port: grpcPort, tls: true, start: replayClientHello, fullSize: 4000, limit: "anonymous_handshakes"},
	{name: "subscriptions", port: grpcPort, start: openSessionSubscriptions, authenticated: true, size: 1100, fullSize: 100_000, limit: "quota_subscriptions"},
	{name: "large_publishes", port: grpcPort, start: publishLargeFrames, authenticated: true, size: 20, fullSize: 150},

	{name: "idle_connections", port: httpPort, start: openIdleConns, size: 550, fullSize: 4000, limit: "anonymous_connections"},
	{name: "partial_headers", port: httpPort, start: sendPartialHeaders, size: 100, fullSize: 2000, limit: "anonymous_memory"},
	{name: "partial_bodies_tls", port: httpPort, tls: true, start: stallRequests("POST", healthCheckPath), size: 4, fullSize: 100, limit: "anonymous_memory"},
	{name: "unread_metrics", port: httpPort, start: stallRequests("GET", "/metrics"), size: 4, fullSize: 100, limit: "anonymous_memory"},
	{name: "unread_responses_after_token", port: httpPort, start: stallRequestsAfterToken, size: 4, fullSize: 100, limit: "anonymous_memory"},
	{name: "tls_handshakes", port: httpPort, tls: true, start: replayClientHello, fullSize: 4000, limit: "anonymous_handshakes"},
	{name: "subscriptions", port: httpPort, start: openEventStreams, authenticated: true, size: 1100, fullSize: 100_000, limit: "quota_subscriptions"},
	{name: "large_publishes", port: httpPort, start: publishLargeFrames, authenticated: true, size: 20, fullSize: 150},
	{name: "partial_publishes", port: httpPort, start: sendPartialPublishes(1000), authenticated: true, size: 300, fullSize: 500, limit: "quota_calls"},
	{name: "large_partial_publishes", port: httpPort, start: sendPartialPublishes(4_000_000), authenticated: true, size: 30, fullSize: 500, limit: "request_memory"},

	{name: "idle_connections", port: edgePort, start: openIdleConns, size: 550, fullSize: 4000, limit: "anonymous_connections"},
	{name: "unread_responses", port: edgePort, start: stallRequests("GET", "/fanfare.js"), size: 4, fullSize: 100, limit: "anonymous_memory"},
	{name: "tls_handshakes", port: edgePort, tls: true, start: replayClientHello, fullSize: 4000, limit: "anonymous_handshakes"},
	{name: "subscriptions", port: edgePort, start: openEventStreams, authenticated: true, size: 1100, fullSize: 100_000, limit: "quota_subscriptions"},
}

func TestAttack_OtherClientsAreServed(t *testing.T) {
	t.Parallel()
	for _, a := range attacks {
		if a.size == 0 && !testenv.Long() {
			continue
		}
		t.Run(string(a.port)+"/"+a.name, func(t *testing.T) {
			if !testenv.Long() {
				t.Parallel()
			}
			d := deploy(t, a, "sqlite::memory:")
			baselineMiB := d.memoryMiB("VmRSS")
			a.run(d, testenv.Scale(a.size, a.fullSize))
			if !a.authenticated && testenv.Long() {
				require.Less(t, d.memoryMiB("VmHWM")-baselineMiB, float64(maxAnonymousGrowthMiB))
			}
		})
	}
}

// A request of many empty headers takes far more memory while it is decoded than the request budget
// counts for it. Decoding all of these at once takes well over a gigabyte.
func TestAttack_EmptyHeadersUseBoundedMemory(t *testing.T) {
	if !testenv.Long() {
		t.Skip("decoding takes about 20 seconds of CPU time; set FANFARE_LONG")
	}
	const requests, headers, maxGrowthMiB = 46, 99_000, 640
	body := []byte(`{"frame":{"channel":"attacker","headers":{"":""`)
	for i := range int64(headers) {
		body = fmt.Appendf(body, `,"%s":""`, strconv.FormatInt(i, 36))
	}
	body = append(body, "}}}"...)

	d := deploy(t, attack{port: httpPort}, "sqlite::memory:")
	baselineMiB := d.memoryMiB("VmRSS")
	client, errs := d.newHTTPClient(), make([]error, requests)
	for i := range errs {
		d.attackers.Go(func() { _, errs[i] = readBody(d.request(client, "/v1/publish", d.attackerToken, body)) })
	}
	d.attackers.Wait()
	require.Less(t, d.memoryMiB("VmHWM")-baselineMiB, float64(maxGrowthMiB))
	// On a slow machine, some requests time out before their turn to be decoded.
	require.ErrorContains(t, errors.Join(errs...), "INVALID_FIELD")
}

// BenchmarkAttack runs each attack at full size. It reports the peak memory that the attack
// adds, the target's CPU use, the publish-to-delivery latency of the victim (a well-behaved
// client with a different identity), and the duration of health checks.
func BenchmarkAttack(b *testing.B) {
	for _, store := range []string{"sqlite", "postgresql"} {
		for _, a := range attacks {
			b.Run(store+"/"+string(a.port)+"/"+a.name, func(b *testing.B) {
				url := "sqlite:" + filepath.Join(b.TempDir(), "fanfare.db")
				if store == "postgresql" {
					url = pgtest.NewDatabase(b)
				}
				a.measure(b, deploy(b, a, url))
			})
		}
	}
}

func (a attack) measure(b *testing.B, d *deployment) {
	roundTrip, err := d.connectVictim()
	require.NoError(b, err)
	medianMillis := func(keepSampling func() bool) float64 {
		var samples []float64
		for keepSampling() {
			start := time.Now()
			require.NoError(b, roundTrip())
			samples = append(samples, time.Since(start).Seconds()*1000)
			time.Sleep(10 * time.Millisecond)
		}
		slices.Sort(samples)
		return samples[len(samples)/2]
	}
	remaining := 50
	idleMillis := medianMillis(func() bool { remaining--; return remaining >= 0 })
	baselineMiB := d.memoryMiB("VmRSS")
	a.run(d, a.fullSize)
	cpuBefore := d.cpuSeconds()
	underAttackMillis := medianMillis(b.Loop)
	b.ReportMetric((d.cpuSeconds()-cpuBefore)/b.Elapsed().Seconds(), "target-cores")
	start := time.Now()
	d.retry("probes succeed", d.probe)

	b.ReportMetric(0, "ns/op")
	b.ReportMetric(time.Since(start).Seconds()*1000, "probes-ms")
	b.ReportMetric(d.memoryMiB("VmHWM")-baselineMiB, "added-MiB")
	b.ReportMetric(idleMillis, "idle-p50-ms")
	b.ReportMetric(underAttackMillis, "p50-ms")
	b.ReportMetric(underAttackMillis/idleMillis, "p50-slowdown-factor")
	b.ReportMetric(float64(d.retries), "retries")
}

// run starts the attack, waits until the target's metrics show that it is limiting the
// attack, and checks that new clients are served. The attack continues until the test ends.
func (a attack) run(d *deployment, size int) {
	a.start(d, size)
	if a.limit != "" {
		awaitOutput(d.t, d.target, `limit reached.*limit\W+`+a.limit)
		d.awaitMetric(`fanfare_rejections_total{limit="` + a.limit + `"}`)
	} else if size == a.fullSize { // on a busy CI machine, a smaller attack may stay below the rate limit
		d.awaitMetric(`fanfare_(throttled_publishes_total|rejections_total{limit="request_memory"})`)
	}
	d.retry("probes succeed", d.probe)
	d.retry("another tenant publishes and subscribes", func() error {
		roundTrip, err := d.connectVictim()
		if err != nil {
			return err
		}
		return roundTrip()
	})
}

// awaitMetric waits until a series that matches the regular expression is nonzero.
func (d *deployment) awaitMetric(metric string) {
	client, nonzero := d.newHTTPClient(), regexp.MustCompile(metric+` [1-9]`)
	testenv.Eventually(d.t, metric+" increases", func() bool {
		text, err := readBody(d.request(client, "/metrics", "", nil))
		return err == nil && nonzero.Match(text)
	})
}

// repeat runs action on n goroutines until the test ends, with a pause after each run.
func (d *deployment) repeat(n int, action func()) {
	for range n {
		d.attackers.Go(func() {
			for d.ctx.Err() == nil {
				action()
				select {
				case <-d.ctx.Done():
				case <-time.After(time.Second):
				}
			}
		})
	}
}

// holdConns opens n connections that send data and then stall. A connection is reopened if
// the server closes it. The connections come from 127.0.0.2, so that they do not share an
// address with the victim or the health probes.
func (d *deployment) holdConns(n int, data []byte) { d.holdConnsWithTLS(n, data, d.tls) }

// holdConnsWithTLS is like holdConns, but uses the given TLS settings. Nil means plain TCP.
func (d *deployment) holdConnsWithTLS(n int, data []byte, config *tls.Config) {
	d.repeat(n, func() {
		dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}
		raw, err := dialer.DialContext(d.ctx, "tcp", d.attackedAddress())
		if err != nil {
			return
		}
		defer raw.Close()
		defer context.AfterFunc(d.ctx, func() { _ = raw.Close() })()
		_ = raw.(*net.TCPConn).SetLinger(0) // avoids TIME_WAIT, which would tie up ports that other tests need
		conn := raw
		if config != nil {
			conn = tls.Client(raw, config)
		}
		_, _ = conn.Write(data)
		_, _ = io.Copy(io.Discard, conn)
	})
}

// startHTTP2 returns a buffer with a connection preface, and a framer that appends to the
// buffer. The preface sets a zero flow-control window, so the server cannot send response
// bodies.
func startHTTP2() (*bytes.Buffer, *http2.Framer) {
	data := bytes.NewBufferString(http2.ClientPreface)
	framer := http2.NewFramer(data, nil)
	_ = framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0})
	return data, framer
}

func openIdleConns(d *deployment, n int) {
	preface, _ := startHTTP2()
	d.holdConns(n, preface.Bytes())
}

// replayClientHello sends the same first message of a TLS handshake on every connection.
// The server must compute a key exchange and a signature each time. Replaying costs the
// attacker almost no CPU, which matters because the attacker and the victim run on the same
// machine.
func replayClientHello(d *deployment, n int) {
	client, server := net.Pipe()
	defer server.Close()
	d.attackers.Go(func() { _ = tls.Client(client, d.tls).HandshakeContext(d.ctx) })
	hello := make([]byte, 16<<10)
	size, err := server.Read(hello)
	require.NoError(d.t, err)
	d.holdConnsWithTLS(n, hello[:size], nil)
}

// sendPartialHeaders sends requests whose headers never end. The fields are tiny, which
// costs the server the most memory per byte sent. 3900 fields nearly reach the size at
// which the server would reject the request.
func sendPartialHeaders(d *deployment, n int) {
	data := []byte("GET /livez HTTP/1.1\r\n")
	for i := range int64(3900) {
		data = append(strconv.AppendInt(data, i, 36), ":\n"...)
	}
	d.holdConns(n, data)
}

// stallRequests returns an attack in which each connection starts 100 HTTP/2 requests, and
// neither completes them nor accepts their responses.
func stallRequests(method, path string) func(*deployment, int) {
	return func(d *deployment, n int) {
		data, framer := startHTTP2()
		for i := range uint32(100) {
			d.writePartialRequest(framer, 2*i+1, method, path, "")
		}
		d.holdConns(n, data.Bytes())
	}
}

// stallRequestsAfterToken is like stallRequests, but each connection's first request has a
// valid token.
func stallRequestsAfterToken(d *deployment, n int) {
	data, framer := startHTTP2()
	d.writePartialRequest(framer, 1, "GET", "/v1/events?channel=attacker", d.attackerToken)
	for i := range uint32(100) {
		d.writePartialRequest(framer, 2*i+3, "GET", "/metrics", "")
	}
	d.holdConns(n, data.Bytes())
}

// writePartialRequest writes an HTTP/2 request whose body never ends. token may be empty.
func (d *deployment) writePartialRequest(framer *http2.Framer, streamID uint32, method, path, token string) {
	fields := [][2]string{{":method", method}, {":scheme", "https"}, {":authority", "localhost"}, {":path", path}, {"content-type", "application/json"}}
	if token != "" {
		fields = append(fields, [2]string{"authorization", "Bearer " + token})
	}
	var header bytes.Buffer
	encoder := hpack.NewEncoder(&header)
	for _, field := range fields {
		require.NoError(d.t, encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
	}
	require.NoError(d.t, framer.WriteHeaders(http2.HeadersFrameParam{StreamID: streamID, BlockFragment: header.Bytes(), EndHeaders: true}))
	require.NoError(d.t, framer.WriteData(streamID, false, []byte("{")))
}

// holdPosts starts n HTTP/2 requests that send data as the start of the body and then
// stall.
func (d *deployment) holdPosts(n int, path string, header http.Header, data []byte) {
	transport := &http.Transport{Protocols: new(http.Protocols), MaxConnsPerHost: 1}
	transport.Protocols.SetUnencryptedHTTP2(true)
	d.repeat(n, func() {
		blockingReader, _ := io.Pipe()
		defer context.AfterFunc(d.ctx, func() { _ = blockingReader.Close() })()
		request, _ := http.NewRequestWithContext(d.ctx, http.MethodPost, "http://"+d.attackedAddress()+path, struct {
			io.Reader
			io.Closer
		}{io.MultiReader(bytes.NewReader(data), blockingReader), blockingReader})
		request.Header = header
		_, _ = readBody(transport.RoundTrip(request))
	})
}

const healthCheckPath = "/grpc.health.v1.Health/Check"

func sendPartialMessages(d *deployment, n int) {
	const size = 4_000_000 // the declared message length; the last byte is never sent
	data := append(binary.BigEndian.AppendUint32([]byte{0}, size), make([]byte, size-1)...)
	d.holdPosts(n, healthCheckPath, http.Header{"Content-Type": {"application/grpc"}}, data)
}

func sendPartialPublishes(bodyBytes int) func(*deployment, int) {
	return func(d *deployment, n int) {
		header := http.Header{"Content-Type": {"application/json"}, "Authorization": {"Bearer " + d.attackerToken}}
		d.holdPosts(n, "/v1/publish", header, bytes.Repeat([]byte(" "), bodyBytes))
	}
}

func openSessionSubscriptions(d *deployment, n int) {
	session, err := fanfarev1.NewFanfareServiceClient(d.newGRPCConn()).Session(d.withToken(d.attackerToken))
	require.NoError(d.t, err)
	d.attackers.Go(func() {
		for id := range uint32(n) {
			subscribe := &fanfarev1.SessionSubscribe{SubscriptionId: id + 1, Request: &fanfarev1.SubscribeRequest{Channel: "attacker"}}
			if session.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: subscribe}}) != nil {
				return
			}
		}
	})
	d.attackers.Go(func() {
		for err == nil {
			_, err = session.Recv()
		}
	})
}

func openEventStreams(d *deployment, n int) {
	const streamsPerRequest = 50
	for i := range n / streamsPerRequest {
		var query strings.Builder
		for j := range streamsPerRequest {
			fmt.Fprintf(&query, "&stream=attacker/%d-%d", i, j)
		}
		d.holdConns(1, fmt.Appendf(nil, "GET /v1/events?from=live%s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\n\r\n", &query, d.attackerToken))
	}
}

func publishLargeFrames(d *deployment, n int) {
	publish := d.newPublisher(d.attackerToken, "attacker", make([]byte, 1_000_000))
	var published atomic.Int64
	d.repeat(n, func() {
		for publish() == nil {
			published.Add(1)
		}
	})
	testenv.Eventually(d.t, "the attacker exceeds its burst size", func() bool { return published.Load() >= 10 })
}

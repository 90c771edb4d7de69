//go:build linux

package benchpeers

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

const (
	// returningBrowsers each resume a stream of their own, which has historyFrames frames.
	returningBrowsers, historyFrames = 9000, 400
	// arrivalTime is the period within which all browsers make their first request.
	arrivalTime = 4 * time.Second
	jwtSecret   = "a secret that only this benchmark uses"
)

// BenchmarkReconnect measures how long browsers take to return to a server that has just started.
func BenchmarkReconnect(b *testing.B) {
	skipUnlessComparingPeers(b)
	fanfare, peer := newFanfareHistory(b, fanfarePath()), newCentrifugoHistory(b)
	rows := []row{newRow("Fanfare, SSE", true), newRow("Centrifugo, SSE", true)}
	for range *rounds {
		for i, start := range []func(*testing.B, *security) (int, connectFunc){fanfare.restart, peer.restart} {
			measure := func(name string, s *security, elapsed, peak metric) {
				rows[i].run(b, name, func(b *testing.B) figures {
					pid, connect := start(b, s)
					return figures{elapsed: secondsUntilOpen(b, returningBrowsers, connect), peak: peakMemoryMiB(b, pid)}
				})
			}
			measure("plain", nil, reconnectTime, reconnectMemory)
			measure("secure", newSecurity(b), secureReconnectTime, secureReconnectMemory)
		}
	}
	fmt.Printf("\n%s\n", table(section{"Mass reconnect (less is better)", []metric{reconnectTime, reconnectMemory, secureReconnectTime, secureReconnectMemory}}, rows))
}

// BenchmarkBaselineReconnect compares a mass reconnect with that of the build in -baseline. Each browser
// reports why it is back, as ours do.
func BenchmarkBaselineReconnect(b *testing.B) {
	if *baseline == "" {
		b.Skip("needs -baseline")
	}
	histories := [2]*fanfareHistory{newFanfareHistory(b, fanfarePath()), newFanfareHistory(b, *baseline)}
	histories[0].query = "?reconnect=closed,4000,0"
	takeTurns(*rounds, func(build, _ int) float64 {
		b.Run([]string{"current", "baseline"}[build], func(b *testing.B) {
			pid, connect := histories[build].restart(b, nil)
			cpuUsed := startCPUTimer(b, []int{pid})
			b.ReportMetric(secondsUntilOpen(b, returningBrowsers, connect), "s")
			b.ReportMetric(cpuUsed().Seconds(), "cpu-s")
		})
		return 0
	})
}

// BenchmarkOverloadedReconnect fails unless every subscriber returns to a server that is short of
// CPU time or of room.
func BenchmarkOverloadedReconnect(b *testing.B) {
	if !*overload {
		b.Skip("needs -overload")
	}
	h := newFanfareHistory(b, fanfarePath())
	newStreams := func(address string) connectFunc {
		return func(ctx context.Context, i int) (time.Duration, error) {
			query := url.Values{}
			for j := range 10 {
				query.Add("stream", fmt.Sprintf("new/%d-%d", i, j))
			}
			return openEventSource(ctx, nil, "http://"+address+"/v1/events?"+query.Encode(), nil, "fanfare.subscribed")
		}
	}
	run := func(name string, subscribers int, start func(*testing.B) connectFunc) {
		b.Run(name, func(b *testing.B) { b.ReportMetric(secondsUntilOpen(b, subscribers, start(b)), "s") })
	}
	run("ten new streams", returningBrowsers/2, func(b *testing.B) connectFunc {
		r := startReplica(b, fanfarePath(), h.db)
		throttle(b, r.pids[0])
		return newStreams(r.httpAddr)
	})
	run("ten new streams on an edge", returningBrowsers/2, func(b *testing.B) connectFunc {
		r := startReplica(b, fanfarePath(), h.db)
		pid, address := startEdge(b, fanfarePath(), r)
		throttle(b, r.pids[0], pid)
		return newStreams(address)
	})
	run("five missed frames", returningBrowsers, func(b *testing.B) connectFunc {
		r := startReplica(b, fanfarePath(), h.db)
		throttle(b, r.pids[0])
		return h.resume(r.httpAddr, nil, 5)
	})
	run("gRPC", returningBrowsers, func(b *testing.B) connectFunc {
		r := startReplica(b, fanfarePath(), h.db)
		throttle(b, r.pids[0])
		return h.resumeOverGRPC(r.grpcAddr, 5)
	})
	run("full replica", 600, func(b *testing.B) connectFunc {
		start := func() replica { return startReplica(b, fanfarePath(), h.db, "--max-subscriptions", "500") }
		_, address := startEdge(b, fanfarePath(), start(), start(), start())
		return h.resume(address, nil, 0)
	})
}

// connectFunc makes one attempt to open the i-th subscriber, which then stays open until ctx is
// done. If it fails, it also returns the delay before the next attempt.
type connectFunc func(ctx context.Context, i int) (retry time.Duration, err error)

// secondsUntilOpen returns the time from the first request until all n subscribers are open. It
// logs their number every ten seconds.
func secondsUntilOpen(b *testing.B, n int, connect connectFunc) float64 {
	var running sync.WaitGroup
	var open atomic.Int64
	var lastErr atomic.Value // a string
	b.Cleanup(running.Wait)
	start, done := time.Now(), make(chan struct{})
	for i := range n {
		running.Go(func() {
			for delay := rand.N(arrivalTime); sleep(b.Context(), delay); {
				var err error
				if delay, err = connect(b.Context(), i); err != nil {
					lastErr.Store(err.Error())
					continue
				}
				if open.Add(1) == int64(n) {
					close(done)
				}
				return
			}
		})
	}
	var progress []int64
	for ticks := time.Tick(10 * time.Second); ; {
		select {
		case <-done:
			if progress != nil {
				b.Log("open every 10 s:", progress)
			}
			return time.Since(start).Seconds()
		case <-ticks:
			progress = append(progress, open.Load())
			if time.Since(start) > 4*time.Minute {
				b.Fatalf("open every 10 s: %v of %d; last error: %v", progress, n, lastErr.Load())
			}
		}
	}
}

func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// openEventSource reads a response up to a line that contains confirmation, on a connection of its
// own. It retries as EventSource does, but also after a status other than 200.
func openEventSource(ctx context.Context, s *security, target string, header http.Header, confirmation string) (retry time.Duration, err error) {
	retry = 3 * time.Second // Chromium's default
	transport := s.newTransport()
	ctx, closeConn := context.WithCancel(ctx)
	context.AfterFunc(ctx, transport.CloseIdleConnections)
	defer func() {
		if err != nil {
			closeConn()
		}
	}()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, target, nil)
	if err != nil {
		return retry, err
	}
	maps.Copy(request.Header, header)
	response, err := transport.RoundTrip(request)
	if err != nil {
		return retry, err
	}
	last := response.Status
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		line := lines.Text()
		if text, ok := strings.CutPrefix(line, "retry: "); ok {
			retry, _ = time.ParseDuration(text + "ms")
		} else if strings.Contains(line, confirmation) {
			return 0, nil
		} else if line != "" {
			last = line
		}
	}
	return retry, errors.New(last)
}

// security holds the certificate of a server that uses TLS and requires tokens. Nil means neither.
type security struct {
	tlstest.Files
	client *tls.Config
}

func newSecurity(b *testing.B) *security {
	files := tlstest.New(b)
	return &security{files, &tls.Config{RootCAs: files.ClientConfig(b).RootCAs}}
}

// newTransport uses HTTP/2 over TLS, as browsers do.
func (s *security) newTransport() *http.Transport {
	if s == nil {
		return &http.Transport{DisableKeepAlives: true}
	}
	return &http.Transport{TLSClientConfig: s.client.Clone(), ForceAttemptHTTP2: true}
}

func (s *security) url(address string) string {
	if s == nil {
		return "http://" + address
	}
	return "https://" + address
}

// signToken returns a token for the i-th user that has one further claim.
func signToken(i int, name string, value any) string {
	claims := jwt.MapClaims{"sub": strconv.Itoa(i), "iat": time.Now().Unix(), "exp": time.Now().Add(time.Hour).Unix(), name: value}
	token, _ := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(jwtSecret)) // cannot fail with a []byte key
	return token
}

// fanfareHistory is a database that has a stream for each returning browser.
type fanfareHistory struct {
	path  string
	db    *pgtest.Server
	heads [returningBrowsers]clientlib.Position
	query string // of each browser's URL
}

// historySQL repeats each stream's first frame, which is much faster than publishing.
const historySQL = `
select count(fanfare.publish('bench', 's' || i, '%[3]s')) from generate_series(0, %[1]d - 1) i;
insert into fanfare.channel_frames
select stream_id, n, gen_random_uuid(), payload, size, content_type, event_type, headers, origin, created
from fanfare.channel_frames, generate_series(2, %[2]d) n order by %[4]s;
update fanfare.streams set head = %[2]d, stored_bytes = stored_bytes * %[2]d`

// fillHistory creates streams. Their frames are stored in the given order of stream_id and n, the
// sequence number.
func fillHistory(b *testing.B, db *pgtest.Server, streams, frames int, order string) {
	conn := pgtest.Dial(b, db.URL("postgres"))
	for _, sql := range []string{fmt.Sprintf(historySQL, streams, frames, payload(0, smallPayload), order), "vacuum analyze", "checkpoint"} {
		_, err := conn.Exec(b.Context(), sql)
		require.NoError(b, err)
	}
}

func startMigratedPostgreSQL(b *testing.B, path string) *pgtest.Server {
	db := startPostgreSQL(b)
	output, err := exec.Command(path, "migrate", "--store", db.URL("postgres")).CombinedOutput()
	require.NoError(b, err, "%s", output)
	return db
}

func newFanfareHistory(b *testing.B, path string) *fanfareHistory {
	h := &fanfareHistory{path: path, db: startMigratedPostgreSQL(b, path)}
	fillHistory(b, h.db, returningBrowsers, historyFrames, "stream_id, n")
	epochs := pgtest.Query[[]uint64](b, pgtest.Dial(b, h.db.URL("postgres")),
		"select array_agg(epoch # head_origin order by substr(scope, 2)::int) from fanfare.streams")
	for i, epoch := range epochs {
		h.heads[i] = clientlib.Position{Epoch: epoch, Sequence: historyFrames}
	}
	return h
}

func (h *fanfareHistory) restart(b *testing.B, s *security) (pid int, connect connectFunc) {
	var flags []string
	if s != nil {
		flags = []string{"--tls-cert-file", s.Cert, "--tls-key-file", s.Key, "--jwt-secret-file", writeConfig(b, "secret", jwtSecret)}
	}
	r := startReplica(b, h.path, h.db, flags...)
	return r.pids[0], h.resume(r.httpAddr, s, 0)
}

func (h *fanfareHistory) position(i int, missed uint64) clientlib.Position {
	return clientlib.Position{Epoch: h.heads[i].Epoch, Sequence: historyFrames - missed}
}

// resume counts a browser as open once it has caught up without a gap.
func (h *fanfareHistory) resume(address string, s *security, missed uint64) connectFunc {
	return func(ctx context.Context, i int) (time.Duration, error) {
		header := http.Header{"Last-Event-Id": {h.position(i, missed).String()}}
		if s != nil {
			grant := map[string]any{"subscribe": []map[string]string{{"channel": "bench", "scope": streamName(i)}}}
			header.Set("Authorization", "Bearer "+signToken(i, "fanfare", grant))
		}
		return openEventSource(ctx, s, s.url(address)+"/v1/events/bench/"+streamName(i)+h.query, header, fmt.Sprintf(`"position":"%s"`, h.heads[i]))
	}
}

func (h *fanfareHistory) resumeOverGRPC(address string, missed uint64) connectFunc {
	return func(ctx context.Context, i int) (time.Duration, error) {
		client, err := clientlib.Dial(address)
		if err != nil {
			return time.Second, err
		}
		context.AfterFunc(ctx, func() { client.Close() })
		subscription := client.Subscribe(ctx, frameInput(streamName(i), nil).Stream, clientlib.After(h.position(i, missed)))
		for subscription.Position() != h.heads[i] && err == nil {
			_, err = subscription.Next(ctx)
		}
		return time.Second, err
	}
}

func startEdge(b *testing.B, path string, replicas ...replica) (pid int, address string) {
	address = testenv.FreeAddress(b)
	args := []string{"edge", "--http", address, "--drain-delay", "0"}
	for _, r := range replicas {
		args = append(args, "--server", r.grpcAddr)
	}
	return launch(b, address, path, args...).PID(), address
}

// throttle lets processes run for only 15 ms in every 100, as a CPU quota would.
func throttle(b *testing.B, pids ...int) {
	signal := func(s syscall.Signal) {
		for _, pid := range pids {
			_ = syscall.Kill(pid, s)
		}
	}
	var running sync.WaitGroup
	running.Go(func() {
		for sleep(b.Context(), 15*time.Millisecond) {
			signal(syscall.SIGSTOP)
			time.Sleep(85 * time.Millisecond)
			signal(syscall.SIGCONT)
		}
	})
	b.Cleanup(running.Wait)
}

// centrifugoHistory is like fanfareHistory, but each stream has only one message.
type centrifugoHistory struct {
	db     *pgtest.Server
	epochs [returningBrowsers]string
}

var epochPattern = regexp.MustCompile(`"epoch":"(.*?)"`)

func newCentrifugoHistory(b *testing.B) *centrifugoHistory {
	h := &centrifugoHistory{db: startPostgreSQL(b)}
	require.True(b, b.Run("Centrifugo/history", func(b *testing.B) {
		_, address := startCentrifugo(b, h.db, 1, nil)
		concurrently(b, returningBrowsers, func(ctx context.Context, i int) error {
			reply, err := publishToCentrifugo(ctx, address, streamName(i), payload(0, smallPayload))
			if err == nil {
				h.epochs[i] = string(epochPattern.FindSubmatch(reply)[1])
			}
			return err
		})
	}))
	return h
}

func (h *centrifugoHistory) restart(b *testing.B, s *security) (pid int, connect connectFunc) {
	pid, address := startCentrifugo(b, h.db, 1, s)
	return pid, func(ctx context.Context, i int) (time.Duration, error) {
		var token string
		if s != nil {
			token = signToken(i, "channels", []string{streamName(i)})
		}
		request := fmt.Sprintf(`{"token":%q,"subs":{%q:{"recover":true,"offset":1,"epoch":%q}}}`, token, streamName(i), h.epochs[i])
		return openEventSource(ctx, s, s.url(address)+"/connection/uni_sse?cf_connect="+url.QueryEscape(request), nil, `"recovered":true`)
	}
}

// peakMemoryMiB returns the highest resident set size of a process so far.
func peakMemoryMiB(b *testing.B, pid int) float64 { return statusMiB(b, pid, "VmHWM") }

//go:build linux

package benchpeers

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/websocket"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// server is a running system under test.
type server struct {
	// pids lists the processes whose costs count, together with those of their children.
	pids    []int
	publish publishFunc
	// subscribe opens a connection that lasts until ctx is done. With fromLive, it returns when
	// the server has confirmed the subscription. The function next blocks until more data arrives.
	subscribe func(ctx context.Context, stream string, from startPoint) (next func() ([]byte, error), err error)
	// endpoint lets another process use the server.
	endpoint endpoint
}

// endpoint is the part of a server that a client needs in order to connect.
type endpoint struct {
	Product, Address string
	// SSEURL is the base URL of the event streams, if the product also has another protocol.
	SSEURL string
}

func (e endpoint) connect(b *testing.B) server {
	switch e.Product {
	case "Centrifugo":
		return centrifugoServer(e.Address, e.SSEURL != "")
	case "JetStream":
		return jetStreamServer(b, e.Address, withoutIDs)
	case "Nchan":
		return nchanServer(e.Address)
	}
	var options []clientlib.Option
	if strings.HasPrefix(e.SSEURL, "https:") {
		options = append(options, clientlib.WithTLS(&tls.Config{InsecureSkipVerify: true}))
	}
	r := replica{grpcAddr: e.Address, client: dial(b, e.Address, options...)}
	if e.SSEURL != "" {
		return r.overSSEAt(e.SSEURL)
	}
	return r.overGRPC()
}

// publishFunc returns when the server has acknowledged the message.
type publishFunc func(ctx context.Context, stream string, payload []byte) error

// startPoint says where a subscription starts. The values are those of Fanfare's SSE route.
type startPoint string

const (
	fromLive   startPoint = "live"
	fromOldest startPoint = "oldest"
)

// system is a row of the report and the servers that produce it. A nil function leaves out
// that measurement.
type system struct {
	row
	forPublishers, forDelivery, forSubscribers func(*testing.B) server
}

func allSystems() []system {
	grpc := func(b *testing.B) server { return startFanfare(b, fanfarePath()).overGRPC() }
	shared := func(b *testing.B) server { return startFanfare(b, fanfarePath()).withSharedPublisher(b) }
	sse := func(b *testing.B) server { return startFanfare(b, fanfarePath()).overSSE() }
	// Measurements of delivery use four streams.
	natsAlways, natsDefault := jetStream("always", 4, 4), jetStream("2m", 4, 4)
	return []system{
		{newRow("Fanfare, gRPC", true), grpc, grpc, grpc},
		{newRow("Fanfare, shared Publisher", true), shared, nil, nil},
		{newRow("Fanfare, SSE", true), nil, sse, sse},
		// Centrifugo's default of eight shards lets publishes overlap. But a notification wakes
		// only one shard's reader, so delivery waits for the next poll unless there is one shard.
		{newRow("Centrifugo, WebSocket", true), centrifugo(8, false), centrifugo(1, false), centrifugo(1, false)},
		{newRow("Centrifugo, SSE", true), nil, centrifugo(1, true), centrifugo(1, true)},
		// Separate JetStream streams flush in parallel, which makes "sync always" several times
		// as fast. They also cost more CPU per message, so the default setting uses only one.
		{newRow("JetStream, sync always", true), jetStream("always", streams, 100), natsAlways, natsAlways},
		{newRow("JetStream, 3 nodes, sync always", true), jetStreamCluster(withoutIDs), jetStreamCluster(withoutIDs), nil},
		{newRow("JetStream, 3 nodes, message IDs", true), jetStreamCluster(withIDs), nil, nil},
		{newRow("JetStream, default sync", false), jetStream("2m", streams, 1), natsDefault, natsDefault},
		{newRow("Nchan, SSE", false), nchan, nchan, nchan},
	}
}

// startPostgreSQL starts a server that flushes every commit and takes no checkpoint during
// a measurement.
func startPostgreSQL(b *testing.B) *pgtest.Server {
	return pgtest.Start(b, "fsync=on", "shared_buffers=512MB", "max_wal_size=8GB", "checkpoint_timeout=1h")
}

func fanfarePath() string { return filepath.Join(*binDir, "fanfare") }

// replica is a Fanfare server with default settings. It is called through the Go client, which
// adds an idempotency key to each publish.
type replica struct {
	db                 *pgtest.Server
	pids               []int
	grpcAddr, httpAddr string
	client             *clientlib.Client
	// subscriberOptions are those of each gRPC subscriber's client.
	subscriberOptions []clientlib.Option
}

func startFanfare(b *testing.B, path string) replica {
	return startReplica(b, path, startPostgreSQL(b))
}

func startReplica(b *testing.B, path string, db *pgtest.Server, flags ...string) replica {
	grpcAddr, httpAddr := testenv.FreeAddress(b), testenv.FreeAddress(b)
	args := []string{"serve", "--grpc", grpcAddr, "--http", httpAddr, "--drain-delay", "0"}
	if !slices.Contains(flags, "--store") {
		args = append(args, "--store", db.URL("postgres"))
	}
	process := launch(b, httpAddr, path, append(args, flags...)...)
	_, err := process.AwaitReady(b.Context())
	require.NoError(b, err)
	return replica{db: db, pids: []int{process.PID(), db.PID()}, grpcAddr: grpcAddr, httpAddr: httpAddr, client: dial(b, grpcAddr)}
}

func dial(b *testing.B, target string, options ...clientlib.Option) *clientlib.Client {
	client, err := clientlib.Dial(target, options...)
	require.NoError(b, err)
	b.Cleanup(func() { client.Close() })
	return client
}

// overGRPC calls Client.Publish for each message.
func (r replica) overGRPC() server {
	return server{
		pids:     r.pids,
		endpoint: endpoint{Product: "Fanfare", Address: r.grpcAddr},
		publish: func(ctx context.Context, stream string, payload []byte) error {
			_, err := r.client.Publish(ctx, frameInput(stream, payload))
			return err
		},
		subscribe: func(ctx context.Context, stream string, from startPoint) (func() ([]byte, error), error) {
			return subscribeGRPC(ctx, r.grpcAddr, stream, from, r.subscriberOptions)
		},
	}
}

// withSharedPublisher sends the messages of all callers through one Publisher.
func (r replica) withSharedPublisher(b *testing.B) server {
	s, publisher := r.overGRPC(), r.client.NewPublisher(b.Context())
	s.publish = func(ctx context.Context, stream string, payload []byte) error {
		pending, err := publisher.Publish(ctx, frameInput(stream, payload))
		if err != nil {
			return err
		}
		_, err = pending.Wait(ctx)
		return err
	}
	return s
}

func (r replica) overSSE() server { return r.overSSEAt("http://" + r.httpAddr) }

func (r replica) overSSEAt(baseURL string) server {
	s := r.overGRPC()
	s.endpoint.SSEURL = baseURL
	s.subscribe = func(ctx context.Context, stream string, from startPoint) (func() ([]byte, error), error) {
		return subscribeSSE(ctx, fmt.Sprintf("%s/v1/events?channel=bench&scope=%s&from=%s", baseURL, stream, from), from, "fanfare.subscribed")
	}
	return s
}

func frameInput(stream string, payload []byte) clientlib.FrameInput {
	return clientlib.FrameInput{Stream: clientlib.Stream{Channel: "bench", Scope: stream}, Payload: payload}
}

func subscribeGRPC(ctx context.Context, address, stream string, from startPoint, options []clientlib.Option) (func() ([]byte, error), error) {
	dialer := clientlib.WithDialOptions(grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		return dialSubscriber(ctx, "tcp", address)
	}))
	client, err := clientlib.Dial(address, append([]clientlib.Option{dialer}, options...)...)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { client.Close() })
	start := clientlib.Live()
	if from == fromOldest {
		start = clientlib.Oldest()
	}
	subscription := client.Subscribe(ctx, clientlib.Stream{Channel: "bench", Scope: stream}, start)
	next := func() ([]byte, error) {
		event, err := subscription.Next(ctx)
		switch event := event.(type) {
		case *clientlib.Frame:
			return event.Payload, nil
		case *clientlib.Interrupted:
			return nil, event.Err
		}
		return nil, err
	}
	_, err = next() // the Subscribed event
	return next, err
}

// startCentrifugo uses the PostgreSQL broker with LISTEN/NOTIFY, and history with recovery, which
// lets subscribers resume. BYTEA columns are cheaper than the default JSONB. Centrifugo
// replays a backlog as one message, so its limits are raised to fit a whole backlog.
func startCentrifugo(b *testing.B, db *pgtest.Server, shards int, s *security) (pid int, address string) {
	address = testenv.FreeAddress(b)
	host, port, _ := net.SplitHostPort(address)
	tlsConfig, authentication := "{}", `"insecure": true`
	if s != nil {
		tlsConfig = fmt.Sprintf(`{"enabled": true, "cert_pem": %q, "key_pem": %q}`, s.Cert, s.Key)
		authentication = fmt.Sprintf(`"token": {"hmac_secret_key": %q}`, jwtSecret)
	}
	config := writeConfig(b, "config.json", `{
		"http_server": {"address": %q, "port": %s, "tls": %s},
		"broker": {"enabled": true, "type": "postgres", "postgres":
			{"dsn": %q, "num_shards": %d, "use_notify": true, "binary_data": true}},
		"channel": {"without_namespace": {"history_size": %d, "history_ttl": "1h", "force_recovery": true}},
		"client": {%s, "allowed_origins": ["*"], "recovery_max_publication_limit": %d, "queue_max_size": 67108864},
		"http_api": {"insecure": true},
		"uni_sse": {"enabled": true},
		"uni_websocket": {"enabled": true, "use_write_buffer_pool": true},
		"usage_stats": {"disabled": true}
	}`, host, port, tlsConfig, db.URL("postgres"), shards, history, authentication, history)
	return launch(b, address, *centrifugoPath, "--config", config).PID(), address
}

func publishToCentrifugo(ctx context.Context, address, stream string, payload []byte) (reply []byte, err error) {
	reply, err = post(ctx, "http://"+address+"/api/publish", fmt.Appendf(nil, `{"channel":%q,"data":%s}`, stream, payload))
	// Errors have the status 200, and only a stored message has an offset.
	if err == nil && !bytes.Contains(reply, []byte(`"offset"`)) {
		return nil, fmt.Errorf("message not stored: %s", reply)
	}
	return reply, err
}

func centrifugo(shards int, sse bool) func(*testing.B) server {
	return func(b *testing.B) server {
		db := startPostgreSQL(b)
		pid, address := startCentrifugo(b, db, shards, nil)
		return centrifugoServer(address, sse, pid, db.PID())
	}
}

func centrifugoServer(address string, sse bool, pids ...int) server {
	e := endpoint{Product: "Centrifugo", Address: address}
	if sse {
		e.SSEURL = "http://" + address
	}
	return server{
		pids:     pids,
		endpoint: e,
		publish: func(ctx context.Context, stream string, payload []byte) error {
			_, err := publishToCentrifugo(ctx, address, stream, payload)
			return err
		},
		subscribe: func(ctx context.Context, stream string, from startPoint) (func() ([]byte, error), error) {
			connect := fmt.Sprintf(`{"subs":{%q:{"recover":%t}}}`, stream, from == fromOldest)
			if sse {
				return subscribeSSE(ctx, e.SSEURL+"/connection/uni_sse?cf_connect="+url.QueryEscape(connect), from, `"subs"`)
			}
			config, err := websocket.NewConfig("ws://"+address+"/connection/uni_websocket", "http://"+address)
			if err != nil {
				return nil, err
			}
			socket, err := dialSubscriber(ctx, "tcp", address)
			if err != nil {
				return nil, err
			}
			context.AfterFunc(ctx, func() { socket.Close() })
			conn, err := websocket.NewClient(config, socket)
			if err != nil {
				return nil, err
			}
			next := func() (data []byte, err error) {
				err = websocket.Message.Receive(conn, &data)
				return data, err
			}
			if err := websocket.Message.Send(conn, connect); err != nil {
				return nil, err
			}
			return next, awaitConfirmation(next, from, `"subs"`)
		},
	}
}

// jetStream uses file storage without replication. Each of the benchmark's first streams is a
// subject, and the subjects are spread over natsStreams JetStream streams.
func jetStream(syncInterval string, subjects, natsStreams int) func(*testing.B) server {
	return func(b *testing.B) server {
		address, pid := startNATS(b, syncInterval, "")
		js, err := connectNATS(b.Context(), address)
		require.NoError(b, err)
		concurrently(b, natsStreams, func(ctx context.Context, i int) error {
			config := &nats.StreamConfig{Name: streamName(i), Storage: nats.FileStorage, MaxMsgsPerSubject: history, MaxConsumers: *subscribers}
			for j := i; j < subjects; j += natsStreams {
				config.Subjects = append(config.Subjects, subject(streamName(j)))
			}
			_, err := js.AddStream(config, nats.Context(ctx))
			return err
		})
		return jetStreamServer(b, address, withoutIDs, pid)
	}
}

// messageIDs says whether each message has a unique Nats-Msg-Id, JetStream's idempotency key.
type messageIDs bool

const withIDs, withoutIDs messageIDs = true, false

// jetStreamCluster replicates one stream with many subjects to three nodes, each of which flushes
// before it acknowledges. A replicated stream flushes waiting messages together, so one stream
// is faster than many. Clients connect to the stream's leader, which saves a hop.
func jetStreamCluster(ids messageIDs) func(*testing.B) server {
	return func(b *testing.B) server {
		address, pids := startNATSCluster(b)
		return jetStreamServer(b, address, ids, pids...)
	}
}

func startNATSCluster(b *testing.B) (leaderAddress string, pids []int) {
	routes := []string{testenv.FreeAddress(b), testenv.FreeAddress(b), testenv.FreeAddress(b)}
	addresses := map[string]string{} // by node name
	for i, route := range routes {
		name := fmt.Sprint("node", i)
		address, pid := startNATS(b, "always", fmt.Sprintf(`
			server_name: %s
			cluster { name: bench, listen: %q, routes: ["nats://%s", "nats://%s"] }`,
			name, route, routes[(i+1)%3], routes[(i+2)%3]))
		addresses[name], pids = address, append(pids, pid)
	}
	js, err := connectNATS(b.Context(), addresses["node0"])
	require.NoError(b, err)
	var leader string
	testenv.Eventually(b, "the replicated stream has a leader", func() bool {
		// A request gets no reply until the cluster has formed.
		info, err := js.AddStream(&nats.StreamConfig{
			Name: "bench", Subjects: []string{subject("*")},
			Storage: nats.FileStorage, Replicas: len(routes), MaxMsgsPerSubject: history,
		}, nats.MaxWait(500*time.Millisecond))
		if err == nil {
			leader = info.Cluster.Leader
		}
		return leader != ""
	})
	return addresses[leader], pids
}

func startNATS(b *testing.B, syncInterval, moreConfig string) (address string, pid int) {
	address = testenv.FreeAddress(b)
	config := writeConfig(b, "nats.conf", "listen: %q\njetstream { store_dir: %q, sync_interval: %q }\n%s\n", address, b.TempDir(), syncInterval, moreConfig)
	return address, launch(b, address, *natsPath, "--config", config).PID()
}

// connectNATS opens a connection that lasts until ctx is done.
func connectNATS(ctx context.Context, address string) (nats.JetStreamContext, error) {
	conn, err := nats.Connect(address, nats.NoReconnect(), nats.Timeout(timeout), nats.SetCustomDialer(subscriberDialer{ctx}))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, conn.Close)
	return conn.JetStream(nats.MaxWait(timeout))
}

func subject(stream string) string { return "bench." + stream }

// jetStreamServer gives each subscriber an ordered push consumer, which can resume and needs no
// acknowledgments.
func jetStreamServer(b *testing.B, address string, ids messageIDs, pids ...int) server {
	js, err := connectNATS(b.Context(), address)
	require.NoError(b, err)
	return server{
		pids:     pids,
		endpoint: endpoint{Product: "JetStream", Address: address},
		publish: func(ctx context.Context, stream string, payload []byte) error {
			options := []nats.PubOpt{nats.Context(ctx)}
			if ids {
				options = append(options, nats.MsgId(rand.Text()))
			}
			_, err := js.Publish(subject(stream), payload, options...)
			return err
		},
		subscribe: func(ctx context.Context, stream string, from startPoint) (func() ([]byte, error), error) {
			js, err := connectNATS(ctx, address)
			if err != nil {
				return nil, err
			}
			start := nats.DeliverNew()
			if from == fromOldest {
				start = nats.DeliverAll()
			}
			// A synchronous subscription would allocate a channel for 65,536 messages.
			messages := make(chan []byte, 1)
			_, err = js.Subscribe(subject(stream), func(m *nats.Msg) { messages <- m.Data }, nats.OrderedConsumer(), start)
			return func() ([]byte, error) {
				select {
				case data := <-messages:
					return data, nil
				case <-ctx.Done():
					return nil, ctx.Err()
				}
			}, err
		},
	}
}

func nchan(b *testing.B) server {
	pid, address := startNchan(b)
	return nchanServer(address, pid)
}

func nchanServer(address string, pids ...int) server {
	return server{
		pids:     pids,
		endpoint: endpoint{Product: "Nchan", Address: address},
		publish: func(ctx context.Context, stream string, payload []byte) error {
			_, err := post(ctx, "http://"+address+"/publish?stream="+stream, payload)
			return err
		},
		subscribe: func(ctx context.Context, stream string, from startPoint) (func() ([]byte, error), error) {
			return subscribeSSE(ctx, fmt.Sprintf("http://%s/%s?stream=%s", address, from, stream), from, ": hi")
		},
	}
}

// startNchan starts one nginx worker per core. Messages stay in shared memory.
func startNchan(b *testing.B) (pid int, address string) {
	address = testenv.FreeAddress(b)
	config := writeConfig(b, "nginx.conf", `
		load_module %q;
		daemon off;
		pid nginx.pid;
		error_log stderr warn;
		worker_processes auto;
		worker_rlimit_nofile %d;
		events { worker_connections %[2]d; }
		http {
			access_log off;
			request_pool_size 1k; # saves 3 KiB per subscriber
			client_body_buffer_size 32k; # keeps large messages out of temporary files
			nchan_shared_memory_size 4096m;
			keepalive_requests 1000000;
			client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
			server {
				listen %s reuseport backlog=1024;
				nchan_channel_id $arg_stream;
				location = /version { return 200 $nchan_version; }
				location = /publish { nchan_publisher; nchan_message_buffer_length %d; }
				location = /live { nchan_subscriber eventsource; nchan_subscriber_first_message newest; }
				location = /oldest { nchan_subscriber eventsource; nchan_subscriber_first_message oldest; }
			}
		}`, nchanFile("usr/lib/nginx/modules/ngx_nchan_module.so"), *subscribers+2000, address, history)
	pid = launch(b, address, filepath.Join(*nchanDir, "run"), nchanFile("usr/sbin/nginx"), "-e", "stderr", "-p", filepath.Dir(config), "-c", config).PID()
	// nginx listens before its workers have started, and Nchan can lose subscribers that arrive then.
	time.Sleep(200 * time.Millisecond)
	return pid, address
}

// nchanFile locates a file of the Debian packages. deploy/dev/debian.sh does not unpack a
// package that the system already has.
func nchanFile(name string) string {
	path := filepath.Join(*nchanDir, name)
	if _, err := os.Stat(path); err != nil {
		return "/" + name
	}
	return path
}

func writeConfig(b *testing.B, name, format string, args ...any) (path string) {
	path = filepath.Join(b.TempDir(), name)
	require.NoError(b, os.WriteFile(path, fmt.Appendf(nil, format, args...), 0o600))
	return path
}

// publishClient keeps a connection open for each caller.
var publishClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: callers}}

func post(ctx context.Context, url string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := publishClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	reply, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		return nil, fmt.Errorf("%s: %s", response.Status, reply)
	}
	return reply, err
}

// subscribeSSE returns a function that reads whole lines, which are valid until its next call.
func subscribeSSE(ctx context.Context, url string, from startPoint, confirmation string) (func() ([]byte, error), error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Accept", "text/event-stream")
	// Each subscriber has its own transport, so that none shares a connection.
	transport := &http.Transport{
		DialContext: dialSubscriber, DisableCompression: true,
		ForceAttemptHTTP2: request.URL.Scheme == "https", TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { response.Body.Close() })
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s", url, response.Status)
	}
	lines := bufio.NewReaderSize(response.Body, 32<<10)
	next := func() ([]byte, error) {
		buffered, _ := lines.Peek(lines.Buffered())
		if n, _ := lines.Discard(bytes.LastIndexByte(buffered, '\n') + 1); n > 0 {
			return buffered[:n], nil
		}
		return lines.ReadBytes('\n')
	}
	return next, awaitConfirmation(next, from, confirmation)
}

// awaitConfirmation skips to the data that contains text. A replay does not wait, because it
// cannot miss a message, and because Centrifugo's confirmation contains the backlog.
func awaitConfirmation(next func() ([]byte, error), from startPoint, text string) error {
	if from == fromOldest {
		return nil
	}
	for {
		if data, err := next(); err != nil || strings.Contains(string(data), text) {
			return err
		}
	}
}

//go:build linux

package benchpeers

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/websocket"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
)

// server is a running system under test.
type server struct {
	// pids lists the processes whose costs count, together with those of their children.
	pids []int
	// publish returns when the server has acknowledged the message.
	publish func(ctx context.Context, stream string, payload []byte) error
	// subscribe opens a connection that lasts until ctx is done, and returns when the server
	// has confirmed the subscription. The function next blocks until more data arrives.
	subscribe func(ctx context.Context, stream string) (next func() ([]byte, error), err error)
}

// system is a row of the report and the servers that produce it. A system that differs from
// the previous one only in its subscribers' protocol has no forPublishers.
type system struct {
	row
	forPublishers, forSubscribers func(*testing.B) server
}

func allSystems() (list []system) {
	add := func(name string, flushes bool, forPublishers, forSubscribers func(*testing.B) server) {
		list = append(list, system{row{name, flushes, map[metric][]float64{}}, forPublishers, forSubscribers})
	}
	addFanfare := func(name, path string) {
		add(name+", gRPC", true, fanfare(path, false), fanfare(path, false))
		add(name+", SSE", true, nil, fanfare(path, true))
	}
	addFanfare("Fanfare", filepath.Join(*binDir, "fanfare"))
	if *baseline != "" {
		addFanfare("Fanfare baseline", *baseline)
	}
	// Centrifugo's default of eight shards lets publishes overlap. But a notification wakes
	// only one shard's reader, so delivery waits for the next poll unless there is one shard.
	add("Centrifugo, WebSocket", true, centrifugo(8, false), centrifugo(1, false))
	add("Centrifugo, SSE", true, nil, centrifugo(1, true))
	add("JetStream, sync always", true, jetStream("always"), jetStream("always"))
	add("JetStream, default sync", false, jetStream("2m"), jetStream("2m"))
	add("Nchan, SSE", false, nchan, nchan)
	return list
}

// startPostgreSQL starts a server that flushes every commit and takes no checkpoint during
// a measurement.
func startPostgreSQL(b *testing.B) *pgtest.Server {
	return pgtest.Start(b, "fsync=on", "shared_buffers=512MB", "max_wal_size=8GB", "checkpoint_timeout=1h")
}

// fanfare runs with default settings and is called through the Go client, which adds an
// idempotency key to each publish.
func fanfare(path string, sse bool) func(*testing.B) server {
	return func(b *testing.B) server {
		db, grpcAddr, httpAddr := startPostgreSQL(b), pgtest.FreeAddress(b), pgtest.FreeAddress(b)
		process := launch(b, httpAddr, path, "serve", "--store", db.URL("postgres"), "--grpc", grpcAddr, "--http", httpAddr, "--drain-delay", "0")
		_, err := process.AwaitReady(b.Context())
		require.NoError(b, err)
		client, err := clientlib.Dial(grpcAddr)
		require.NoError(b, err)
		b.Cleanup(func() { client.Close() })
		return server{
			pids: []int{process.PID(), db.PID()},
			publish: func(ctx context.Context, stream string, payload []byte) error {
				_, err := client.Publish(ctx, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "bench", Scope: stream}, Payload: payload})
				return err
			},
			subscribe: func(ctx context.Context, stream string) (func() ([]byte, error), error) {
				if sse {
					return subscribeSSE(ctx, "http://"+httpAddr+"/v1/events?channel=bench&from=live&scope="+stream, "fanfare.subscribed")
				}
				return subscribeGRPC(ctx, grpcAddr, stream)
			},
		}
	}
}

func subscribeGRPC(ctx context.Context, address, stream string) (func() ([]byte, error), error) {
	client, err := clientlib.Dial(address)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { client.Close() })
	subscription := client.Subscribe(ctx, clientlib.Stream{Channel: "bench", Scope: stream}, clientlib.Live())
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

// centrifugo uses the PostgreSQL broker with LISTEN/NOTIFY, and history with recovery, which
// lets subscribers resume. BYTEA columns are cheaper than the default JSONB.
func centrifugo(shards int, sse bool) func(*testing.B) server {
	return func(b *testing.B) server {
		db, address := startPostgreSQL(b), pgtest.FreeAddress(b)
		host, port, _ := net.SplitHostPort(address)
		config := writeConfig(b, "config.json", `{
			"http_server": {"address": %q, "port": %s},
			"broker": {"enabled": true, "type": "postgres", "postgres":
				{"dsn": %q, "num_shards": %d, "use_notify": true, "binary_data": true}},
			"channel": {"without_namespace": {"history_size": %d, "history_ttl": "1h", "force_recovery": true}},
			"client": {"insecure": true, "allowed_origins": ["*"]},
			"http_api": {"insecure": true},
			"uni_sse": {"enabled": true},
			"uni_websocket": {"enabled": true, "use_write_buffer_pool": true},
			"usage_stats": {"disabled": true}
		}`, host, port, db.URL("postgres"), shards, history)
		pid := launch(b, address, *centrifugoPath, "--config", config).PID()
		return server{
			pids: []int{pid, db.PID()},
			publish: func(ctx context.Context, stream string, payload []byte) error {
				reply, err := post(ctx, "http://"+address+"/api/publish", fmt.Appendf(nil, `{"channel":%q,"data":%s}`, stream, payload))
				// Errors have the status 200, and only a stored message has an offset.
				if err == nil && !bytes.Contains(reply, []byte(`"offset"`)) {
					return fmt.Errorf("message not stored: %s", reply)
				}
				return err
			},
			subscribe: func(ctx context.Context, stream string) (func() ([]byte, error), error) {
				connect := fmt.Sprintf(`{"subs":{%q:{}}}`, stream)
				if sse {
					return subscribeSSE(ctx, "http://"+address+"/connection/uni_sse?cf_connect="+url.QueryEscape(connect), `"subs"`)
				}
				dialer, err := websocket.NewConfig("ws://"+address+"/connection/uni_websocket", "http://"+address)
				if err != nil {
					return nil, err
				}
				conn, err := dialer.DialContext(ctx)
				if err != nil {
					return nil, err
				}
				context.AfterFunc(ctx, func() { conn.Close() })
				next := func() (data []byte, err error) {
					err = websocket.Message.Receive(conn, &data)
					return data, err
				}
				if err := websocket.Message.Send(conn, connect); err != nil {
					return nil, err
				}
				return next, skipTo(next, `"subs"`)
			},
		}
	}
}

// jetStream uses file storage without replication. Each subscriber has an ordered push
// consumer, which can resume and needs no acknowledgments.
func jetStream(syncInterval string) func(*testing.B) server {
	return func(b *testing.B) server {
		address := pgtest.FreeAddress(b)
		config := writeConfig(b, "nats.conf", "listen: %q\njetstream { store_dir: %q, sync_interval: %q }\n", address, b.TempDir(), syncInterval)
		pid := launch(b, address, *natsPath, "--config", config).PID()
		connect := func(ctx context.Context) (nats.JetStreamContext, error) {
			conn, err := nats.Connect(address, nats.NoReconnect(), nats.Timeout(timeout))
			if err != nil {
				return nil, err
			}
			context.AfterFunc(ctx, conn.Close)
			return conn.JetStream(nats.MaxWait(timeout))
		}
		js, err := connect(b.Context())
		require.NoError(b, err)
		// Separate streams flush in parallel. With "sync always", they are several times as
		// fast as one stream with many subjects.
		for i := range streams {
			_, err := js.AddStream(&nats.StreamConfig{Name: streamName(i), Storage: nats.FileStorage, MaxMsgs: history, MaxConsumers: *subscribers})
			require.NoError(b, err)
		}
		return server{
			pids: []int{pid},
			publish: func(ctx context.Context, stream string, payload []byte) error {
				_, err := js.Publish(stream, payload, nats.Context(ctx))
				return err
			},
			subscribe: func(ctx context.Context, stream string) (func() ([]byte, error), error) {
				js, err := connect(ctx)
				if err != nil {
					return nil, err
				}
				// A synchronous subscription would allocate a channel for 65,536 messages.
				messages := make(chan []byte, 1)
				_, err = js.Subscribe(stream, func(m *nats.Msg) { messages <- m.Data }, nats.OrderedConsumer(), nats.DeliverNew())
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
}

func nchan(b *testing.B) server {
	pid, address := startNchan(b)
	return server{
		pids: []int{pid},
		publish: func(ctx context.Context, stream string, payload []byte) error {
			_, err := post(ctx, "http://"+address+"/publish?stream="+stream, payload)
			return err
		},
		subscribe: func(ctx context.Context, stream string) (func() ([]byte, error), error) {
			return subscribeSSE(ctx, "http://"+address+"/subscribe?stream="+stream, ": hi")
		},
	}
}

// startNchan starts one nginx worker per core. Messages stay in shared memory.
func startNchan(b *testing.B) (pid int, address string) {
	address = pgtest.FreeAddress(b)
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
			keepalive_requests 1000000;
			client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
			server {
				listen %s reuseport backlog=1024;
				nchan_channel_id $arg_stream;
				location = /version { return 200 $nchan_version; }
				location = /publish { nchan_publisher; nchan_message_buffer_length %d; }
				location = /subscribe { nchan_subscriber eventsource; nchan_subscriber_first_message newest; }
			}
		}`, nchanFile("usr/lib/nginx/modules/ngx_nchan_module.so"), *subscribers+2000, address, history)
	pid = launch(b, address, filepath.Join(*nchanDir, "run"), nchanFile("usr/sbin/nginx"), "-e", "stderr", "-p", filepath.Dir(config), "-c", config).PID()
	return pid, address
}

// nchanFile locates a file of the Debian packages. deploy/debian.sh does not unpack a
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
var publishClient = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 512}}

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

// subscribeClient has its own pool, so that subscribers never reuse a publisher's connection.
var subscribeClient = &http.Client{Transport: &http.Transport{DisableCompression: true}}

// subscribeSSE returns after the first line that contains confirmation.
func subscribeSSE(ctx context.Context, url, confirmation string) (func() ([]byte, error), error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Accept", "text/event-stream")
	response, err := subscribeClient.Do(request)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { response.Body.Close() })
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s", url, response.Status)
	}
	lines := bufio.NewReader(response.Body)
	next := func() ([]byte, error) { return lines.ReadSlice('\n') }
	return next, skipTo(next, confirmation)
}

func skipTo(next func() ([]byte, error), text string) error {
	for {
		if data, err := next(); err != nil || strings.Contains(string(data), text) {
			return err
		}
	}
}

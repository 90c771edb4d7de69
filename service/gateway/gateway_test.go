package gateway

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/replica"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a gateway in front of an in-process replica on SQLite.
type fixture struct {
	url  string
	logs testenv.Logs
	conn *grpc.ClientConn
	// drain drains the replica and the gateway, as SIGTERM does; stop then releases them.
	drain func() error
	stop  func()
}

func newFixture(t *testing.T, config Config) *fixture {
	t.Helper()
	return startFixture(t, sqlitebacklog.MemoryPath, config)
}

func startFixture(t *testing.T, path string, config Config) *fixture {
	t.Helper()
	lifecycle := replica.NewLifecycle()
	t.Cleanup(lifecycle.Stop)
	f := &fixture{stop: lifecycle.Stop}
	logger := f.logs.Logger()
	config.Logger = logger
	lis := listen(t)
	f.url = "http://" + lis.Addr().String()
	gateway := New(lis, config)
	lifecycle.Start("http", gateway.Run)

	store, err := sqlitebacklog.Open(t.Context(), sqlitebacklog.Config{Path: path, Logger: logger})
	require.NoError(t, err)
	server := replica.Start(replica.NewEmbeddedStore(store, store.Bus()), replica.Config{
		Logger: logger, Service: service.Config{DrainDelay: -1, Verifier: config.Verifier},
	})
	lifecycle.OnStop(server.Stop)
	require.NoError(t, gateway.AttachServer(Backend{Service: server.Server, Serve: server.Serve, MaxFrameBytes: store.MaxFrameBytes()}))
	lifecycle.OnStop(gateway.Detach)
	f.conn = gateway.conn
	f.drain = sync.OnceValue(func() error {
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { gateway.Drain(context.Background()) })
		return server.Drain(context.Background())
	})
	t.Cleanup(func() { assert.NoError(t, f.drain()) })
	testenv.Eventually(t, "replica is ready", func() bool { return get(t, f.url+"/healthz").status == http.StatusOK })
	return f
}

// startEdge starts an edge gateway in front of the fixture's replica and returns its URL.
func (f *fixture) startEdge(t *testing.T, config Config) string {
	lifecycle := replica.NewLifecycle()
	t.Cleanup(lifecycle.Stop)
	config.Logger = f.logs.Logger()
	lis := listen(t)
	edge := New(lis, config)
	lifecycle.Start("http", edge.Run)
	client := clientlib.New(f.conn, clientlib.WithSession())
	lifecycle.OnStop(func() { _ = client.Close() })
	edge.AttachEdge(client, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	lifecycle.OnStop(edge.Detach)
	return "http://" + lis.Addr().String()
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	return lis
}

func (f *fixture) publish(t *testing.T, channel, scope, payload string) {
	t.Helper()
	frame := &fanfarev1.FrameInput{Channel: channel, Scope: scope, Payload: []byte(payload)}
	_, err := fanfarev1.NewFanfareServiceClient(f.conn).Publish(t.Context(), &fanfarev1.PublishRequest{Frame: frame})
	assert.NoError(t, err)
}

// publishNumbers publishes each number in [from, to) to the stream c/s.
func (f *fixture) publishNumbers(t *testing.T, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		f.publish(t, "c", "s", fmt.Sprint(i))
	}
}

func (f *fixture) closeStream(t *testing.T, channel, scope string) {
	t.Helper()
	_, err := fanfarev1.NewFanfareServiceClient(f.conn).CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: channel, Scope: scope})
	require.NoError(t, err)
}

func (f *fixture) awaitLog(t *testing.T, pattern string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	testenv.Eventually(t, "log matches "+pattern, func() bool { return re.MatchString(f.logs.String()) })
}

func TestGateway_StopsDespiteIncompleteRequest(t *testing.T) {
	timeouts := defaultTimeouts
	timeouts.header, timeouts.read = time.Hour, time.Hour
	f := newFixture(t, Config{timeouts: timeouts})
	conn := dialSite(t, f.url)
	_, err := io.WriteString(conn, "GET /healthz HTTP/1.1\r\n")
	require.NoError(t, err)
	require.NoError(t, f.drain())
	f.stop()
	cut(t, conn)
}

// Symptom: below another path, as a proxy may serve a server, its first page led to the
// proxy's own /console/.
func TestConsoleIsNamedByARelativePath(t *testing.T) {
	t.Parallel()
	w := httptest.NewRecorder()
	redirectToConsole(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", http.NoBody))
	if location := w.Header().Get("Location"); w.Code != http.StatusFound || location != "console/" {
		t.Errorf("status %d, Location %q", w.Code, location)
	}
	s := newFixture(t, Config{})
	if p := get(t, s.url+"/"); p.status != http.StatusOK || !strings.Contains(p.body, "<html") {
		t.Errorf("status %d, %.200s", p.status, p.body)
	}
}

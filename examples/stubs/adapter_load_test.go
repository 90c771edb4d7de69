//go:build e2e && compat

package stubs

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// nginx stands both between the browsers and the adapter, and between the adapter and the replicas.
func TestAdapter_500BrowsersThroughFaults(t *testing.T) {
	p, postgres := newProject(t), pgtest.Start(t)
	flags := append(p.authFlags(), "--store", postgres.NewDatabase(t))
	firstReplica, first := servicetest.Serve(t, flags...)
	_, second := servicetest.Serve(t, flags...)
	client := clienttest.New(t, second, clientlib.WithToken(p.issueToken("--publish", "orders")))
	setToken := func(lifetime string) { p.setToken(p.issueToken("--subscribe", "orders", "--expires-in", lifetime)) }
	setToken("1h")
	adapter := p.start(startNginx(t, fmt.Sprintf(`upstream replicas { server %s; server %s backup; }
		server { listen LISTEN http2; client_max_body_size 0; location / { grpc_pass replicas; } }`, first, second)),
		"adapter.py", "--port", "0")
	site := startNginx(t, "server { listen LISTEN; location / { proxy_pass "+awaitOrigin(t, adapter)+"; } }")

	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	var published atomic.Int64
	wg.Go(func() {
		for wait.Sleep(ctx, time.Second) {
			frame := clienttest.Frame("a", fmt.Sprintf("%02000d", published.Load()+1))
			frame.IdempotencyKey = fmt.Sprint(published.Load())
			if _, err := client.Publish(ctx, frame); err == nil {
				published.Add(1)
			}
		}
	})
	received := make([]atomic.Int64, 500)
	for i := range received {
		wg.Go(func() {
			assert.NoError(t, followNumbers(ctx, "http://"+site+"/events?channel=orders&scope=a", &received[i]))
		})
	}
	awaitFrames := func() {
		want := published.Load() + 5
		for i := range received {
			testenv.Eventually(t, fmt.Sprint("frame ", want), func() bool { return received[i].Load() >= want })
		}
	}

	awaitFrames()
	setToken("20s") // for the call to the second replica
	firstReplica.Kill()
	awaitOutput(t, adapter, "UNAUTHENTICATED")
	setToken("1h")
	awaitFrames()
	postgres.Restart("immediate")
	awaitFrames()
	require.NotContains(t, adapter.Log(), "Traceback")
}

// followNumbers reconnects until ctx ends, and fails unless the frames count up from 1 without a gap.
func followNumbers(ctx context.Context, url string, received *atomic.Int64) error {
	b := &browser{url: url}
	defer b.disconnect()
	for wait.Sleep(ctx, time.Second) {
		if b.connect(ctx) != nil {
			continue
		}
		if b.response.StatusCode != http.StatusOK {
			return fmt.Errorf("EventSource would give up after %s", b.response.Status)
		}
		for e, err := b.read(); err == nil; e, err = b.read() {
			number, _ := strconv.ParseInt(e.data, 10, 64)
			if e.name == "fanfare.gap" || e.name == "message" && !received.CompareAndSwap(number-1, number) {
				return fmt.Errorf("got %s %d after frame %d", e.name, number, received.Load())
			}
		}
	}
	return nil
}

// startNginx runs nginx with a site that listens on LISTEN, and returns that address.
func startNginx(t *testing.T, site string) string {
	dir, address := t.TempDir(), testenv.FreeAddress(t)
	config := `daemon off; master_process off; pid nginx.pid; error_log stderr warn; events { worker_connections 4096; }
		http { access_log off; client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
		uwsgi_temp_path uwsgi; scgi_temp_path scgi; ` + strings.Replace(site, "LISTEN", address, 1) + "}"
	require.NoError(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(config), 0o600))
	servicetest.Launch(t, exec.Command(cmp.Or(os.Getenv("FANFARE_TEST_NGINX"), "nginx"), "-e", "stderr", "-p", dir, "-c", "nginx.conf"))
	testenv.Eventually(t, "nginx to listen", func() bool {
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
	return address
}

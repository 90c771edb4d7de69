//go:build compat

package compat

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/relaytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// ownBackend runs one handler of docs/guides/own-backend.md in front of a Fanfare server.
type ownBackend struct {
	t                               *testing.T
	dir, grpcAddr, httpAddr, origin string
	serve                           string // starts the backend, given a port
}

func newOwnBackend(t *testing.T, file string) *ownBackend {
	b := &ownBackend{t: t, dir: t.TempDir(), grpcAddr: testenv.FreeAddress(t), httpAddr: testenv.FreeAddress(t), origin: "http://" + testenv.FreeAddress(t)}
	require.NoError(t, os.CopyFS(b.dir, os.DirFS("testdata/own-backend")))
	block := func(text string) string {
		return strings.ReplaceAll(guideBlock(t, "own-backend.md", text), "127.0.0.1:7480", b.httpAddr)
	}
	read := func(name string) string {
		content, err := os.ReadFile(filepath.Join(b.dir, name))
		require.NoError(t, err)
		return string(content)
	}
	for name, content := range map[string]string{
		"server.py":                    read("server.py") + block("shutdown_timeout"),
		"server.js":                    read("server.js") + block("SIGTERM"),
		"handler" + filepath.Ext(file): block(" " + file),
		"page.js":                      block("// page.js"),
		"package.json":                 `{"type": "module"}`,
		"secret":                       strings.Repeat("s", 32),
	} {
		require.NoError(t, os.WriteFile(filepath.Join(b.dir, name), []byte(content), 0o600))
	}
	b.run(block("service:relay") + `fanfare token --jwt-secret-file secret --publish orders --seal orders > token
		"$0/clientlib/typescript/setup.sh"
		mkdir -p node_modules/@fanfare
		ln -s "$0/clientlib/typescript" node_modules/@fanfare/client
		ln -s "$tools"/node_modules/* node_modules`)
	b.serve = `exec "$tools/bin/python" server.py `
	if filepath.Ext(file) == ".ts" {
		b.run(`"$tools/node_modules/.bin/esbuild" handler.ts --outfile=handler.js`)
		b.serve = "exec node server.js "
	}
	return b
}

func (b *ownBackend) command(script string) *exec.Cmd {
	cmd := frameworkCommand(b.t, b.dir, script)
	cmd.Env = append(cmd.Env, "FANFARE_GRPC="+b.grpcAddr)
	return cmd
}

func (b *ownBackend) run(script string) { mustRunCommand(b.t, b.command(script)) }

func (b *ownBackend) await(p *servicetest.Process, output string) {
	b.t.Helper()
	_, err := p.AwaitOutput(b.t.Context(), output)
	require.NoError(b.t, err)
}

func (b *ownBackend) start() *servicetest.Process {
	backend := servicetest.Launch(b.t, b.command(b.serve+strings.TrimPrefix(b.origin, "http://127.0.0.1:")))
	b.await(backend, "listening|Running on")
	return backend
}

func (b *ownBackend) openBrowsers(n int) *servicetest.Process {
	return servicetest.Launch(b.t, b.command(fmt.Sprint("exec node browsers.js ", b.origin, " ", n)))
}

func (b *ownBackend) publish(first, last int, flags string) {
	b.run(fmt.Sprintf("seq %d %d | fanfare publish orders 7 --lines --token-file token --server %s %s", first, last, b.grpcAddr, flags))
}

func (b *ownBackend) subscribers() int {
	response, err := http.Get("http://" + b.httpAddr + "/healthz")
	require.NoError(b.t, err)
	defer response.Body.Close()
	var health struct{ Hub struct{ Subscribers int } }
	require.NoError(b.t, json.NewDecoder(response.Body).Decode(&health))
	return health.Hub.Subscribers
}

func TestOwnBackendGuide(t *testing.T) {
	const users = 1100 // more than the default quota
	// A crowd of connecting browsers saturates two cores. Several at once would starve the backends.
	var crowd sync.Mutex
	for _, file := range []string{"pass_through.py", "pass_through.ts", "relay.py", "relay.ts"} {
		t.Run(file, func(t *testing.T) {
			t.Parallel()
			b := newOwnBackend(t, file)

			// One browser comes before Fanfare, and another while a proxy has no route to it.
			backend, browsers := b.start(), b.openBrowsers(1)
			b.await(browsers, "status 200")
			browsers.Kill()
			listener, err := net.Listen("tcp", b.httpAddr)
			require.NoError(t, err)
			proxy := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.NotFoundHandler()}}
			proxy.Start()
			browsers = b.openBrowsers(1)
			b.await(browsers, "status 200")
			proxy.Close()
			servicetest.Serve(t, "--store", "sqlite::memory:", "--grpc", b.grpcAddr, "--http", b.httpAddr,
				"--jwt-secret-file", filepath.Join(b.dir, "secret"), "--backlog", "4")
			b.await(browsers, "subscribed 1")
			browsers.Kill()

			// A user who is still signed in connects just after a revocation.
			b.run("FANFARE_TOKEN=$(fanfare token --jwt-secret-file secret --admin) fanfare revoke 0 --server " + b.grpcAddr)
			browsers = b.openBrowsers(1)
			b.await(browsers, "subscribed 1")

			// The open page does not block a shutdown.
			require.NoError(t, backend.Signal(syscall.SIGTERM))
			require.NoError(t, backend.AwaitExit(t.Context()))
			browsers.Kill()
			crowd.Lock()
			endCrowd := sync.OnceFunc(crowd.Unlock)
			defer endCrowd()
			backend, browsers = b.start(), b.openBrowsers(users)
			b.await(browsers, "subscribed 1")

			// The backend restarts before the first frame, and then during a trim.
			backend.Kill()
			b.publish(1, 4, "")
			backend = b.start()
			b.await(browsers, `history: 1 2 3 4\.`)
			backend.Kill()
			b.publish(5, 10, "")
			backend = b.start()
			b.await(browsers, `history: 1 2 3 4 gap 7 8 9 10\.`)
			backend.Kill()
			b.start()

			// A minute of silence breaks no connection.
			b.await(browsers, "subscribed 4")
			endCrowd()
			for i := 1; i <= 4; i++ {
				b.await(browsers, fmt.Sprint("heartbeat ", i))
			}
			b.publish(11, 11, "")
			b.await(browsers, `history: 1 2 3 4 gap 7 8 9 10 11\.`)
			require.NotContains(t, browsers.Log(), "subscribed 5")

			require.GreaterOrEqual(t, b.subscribers(), users)
			browsers.Kill()
			testenv.Eventually(t, "the closed tabs' subscriptions to end", func() bool { return b.subscribers() == 0 })

			// A page without a position learns that the sealed stream has lost its start. It then stops,
			// which lets Node.js exit.
			b.publish(12, 12, "--seal")
			browsers = b.openBrowsers(1)
			require.NoError(t, browsers.AwaitExit(t.Context()))
			require.Contains(t, browsers.Log(), "history: gap 9 10 11 12.")
		})
	}
}

func TestOwnBackendGuide_RelayEventIDs(t *testing.T) {
	for _, file := range []string{"relay.py", "relay.ts"} {
		t.Run(file, func(t *testing.T) {
			t.Parallel()
			b := newOwnBackend(t, file)
			servicetest.Serve(t, "--store", "sqlite::memory:", "--grpc", b.grpcAddr, "--jwt-secret-file", filepath.Join(b.dir, "secret"))
			b.start()
			token, err := os.ReadFile(filepath.Join(b.dir, "token"))
			require.NoError(t, err)
			relaytest.Check(t, b.origin+"/orders/7/events?user=0", "7", b.grpcAddr, string(token))
		})
	}
}

// A page that starts after its rendered data, or reopens its EventSource after Back, cannot
// set the Last-Event-ID header.
func TestOwnBackendGuide_ResumesFromParameter(t *testing.T) {
	for _, file := range []string{"pass_through.py", "pass_through.ts", "relay.py", "relay.ts"} {
		t.Run(file, func(t *testing.T) {
			b := newOwnBackend(t, file)
			servicetest.Serve(t, "--store", "sqlite::memory:", "--grpc", b.grpcAddr, "--http", b.httpAddr, "--jwt-secret-file", filepath.Join(b.dir, "secret"))
			b.start()
			b.publish(0, 0, "--ephemeral") // causes a gap at every start, which must not reload the page
			b.publish(1, 3, "> positions")
			page := servicetest.Launch(t, b.command("exec node browsers.js "+b.origin+" 1 $(sed -n 1p positions)"))
			b.await(page, `history: 2 3\.`)

			b.run("fanfare seal orders 7 --token-file token --server " + b.grpcAddr)
			request := `curl -s "` + b.origin + `/orders/7/events?user=0&lastEventId=$(sed -n 1p positions)"`
			for header, want := range map[string][]string{"": {"data: 2", "data: 3"}, ` -H "Last-Event-ID: $(sed -n 2p positions)"`: {"data: 3"}} {
				curl := servicetest.Launch(t, b.command(request+header+" | grep '^data: [0-9]'"))
				require.NoError(t, curl.AwaitExit(t.Context()))
				require.Equal(t, want, curl.Stdout.Lines())
			}
		})
	}
}

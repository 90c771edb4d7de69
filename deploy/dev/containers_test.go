//go:build deploy && containers

package dev_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/haproxytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// findEngine returns the command of the first container engine that answers.
func findEngine(t *testing.T) string {
	t.Helper()
	var failures strings.Builder
	for _, engine := range []string{"docker", "podman"} {
		out, err := exec.Command(engine, "ps").CombinedOutput()
		if err == nil {
			return engine
		}
		fmt.Fprintf(&failures, "\n%s ps: %v\n%s", engine, err, out)
	}
	t.Fatalf("no container engine answers; start Docker or Podman%s", &failures)
	return ""
}

func uniqueName() string { return "fanfare-test-" + strings.ToLower(rand.Text()[:10]) }

func TestContainers_Image(t *testing.T) {
	engine, name := findEngine(t), uniqueName()
	docker := func(args ...string) string { return run(t, exec.Command(engine, args...)) }
	t.Cleanup(func() {
		for _, kind := range []string{"container", "volume", "image"} {
			_ = exec.Command(engine, kind, "rm", "--force", name).Run()
		}
	})
	docker("build", "--file", "Dockerfile", "--build-arg", "VERSION=v1.2.3", "--tag", name, "..")
	require.Contains(t, docker("run", "--rm", name, "version"), "v1.2.3")

	out, err := exec.Command(engine, "run", "--rm", name).CombinedOutput()
	require.Error(t, err, "the server must not start without authentication")
	require.Contains(t, string(out), "--insecure-allow-remote")

	out, err = exec.Command(engine, "run", "--rm", "--env", "FANFARE_JWT_SECRET=/run/secrets/jwtSigningKeyProduction", name, "token").CombinedOutput()
	require.Error(t, err, "a path must not become the signing key, even if it is valid Base64")
	require.Contains(t, string(out), "FANFARE_JWT_SECRET_FILE")

	// The second container finds the first one's frame in the volume.
	for _, payload := range []string{"first", "second"} {
		docker("run", "--detach", "--name", name, "--read-only", "--cap-drop", "ALL", "--volume", name+":/var/lib/fanfare",
			"--publish", "127.0.0.1::7480", name, "serve", "--insecure-allow-remote", "--drain-delay", "0")
		healthURL := "http://" + docker("port", name, "7480") + "/healthz"
		testenv.Eventually(t, "the server is ready", func() bool {
			_, ok := httpGet(healthURL)
			return ok
		})
		docker("exec", name, "fanfare", "publish", "news", "sport", "--data", payload)
		require.Contains(t, docker("exec", name, "fanfare", "subscribe", "news", "sport", "--count", "1"), "first")
		docker("stop", name)
		require.Equal(t, "0", docker("inspect", "--format", "{{.State.ExitCode}}", name))
		docker("rm", name)
	}
}

// composeProject runs compose.yaml under a name of its own, on free ports and without .env. Its
// clients are plain stubs, which leave a sick replica only if the proxy makes them.
type composeProject struct {
	engine      string
	env         []string
	http, token string
	stub        fanfarev1.FanfareServiceClient
}

func startCompose(t *testing.T) *composeProject {
	dir := t.TempDir()
	ports := writeFile(t, dir+"/ports.yaml", `services: {proxy: {ports: !override ["127.0.0.1::7420", "127.0.0.1::7480"]}}`)
	p := &composeProject{engine: findEngine(t), env: append(os.Environ(),
		"COMPOSE_PROJECT_NAME="+uniqueName(),
		"COMPOSE_FILE="+filepath.Join(testenv.Root(t), "deploy/compose/compose.yaml")+":"+ports,
		"COMPOSE_ENV_FILES="+writeFile(t, dir+"/env", ""),
		"POSTGRES_PASSWORD=password", "JWT_SECRET="+jwtSecret)}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(p.docker(t, "compose", "logs", "--timestamps"))
		}
		p.docker(t, "compose", "down", "--volumes", "--rmi", "local", "--timeout", "0")
	})
	p.docker(t, "compose", "up", "--build", "--wait")
	p.http = "http://" + p.docker(t, "compose", "port", "proxy", "7480")
	p.token = p.docker(t, "compose", "exec", "-T", "fanfare", "fanfare", "token", "--publish", "*", "--subscribe", "*")
	conn, err := grpc.NewClient(p.docker(t, "compose", "port", "proxy", "7420"), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	p.stub = fanfarev1.NewFanfareServiceClient(conn)
	return p
}

func (p *composeProject) docker(t *testing.T, args ...string) string {
	t.Helper()
	cmd := exec.Command(p.engine, args...)
	cmd.Env = p.env
	return run(t, cmd)
}

func (p *composeProject) replicas(t *testing.T) []string {
	t.Helper()
	return strings.Fields(p.docker(t, "compose", "ps", "--quiet", "fanfare"))
}

// awaitUp waits until the proxy's log says that each of its backends has n replicas.
func (p *composeProject) awaitUp(t *testing.T, n int) {
	t.Helper()
	for _, backend := range []string{"ready", "grpc", "http"} {
		testenv.Eventually(t, fmt.Sprintf("backend %s has %d replicas", backend, n), func() bool {
			return haproxytest.CountUp(p.docker(t, "compose", "logs", "proxy"), backend) == n
		})
	}
}

// shell runs a bash script in a service's container.
func (p *composeProject) shell(t *testing.T, service, script string) string {
	t.Helper()
	return p.docker(t, "compose", "exec", "-T", service, "bash", "-ec", script)
}

func (p *composeProject) ip(t *testing.T, container string) string {
	t.Helper()
	return p.docker(t, "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)
}

func (p *composeProject) subscribers(t *testing.T, container string) int {
	t.Helper()
	response := p.shell(t, "proxy", `exec 3<>/dev/tcp/`+p.ip(t, container)+`/7480; printf 'GET /healthz HTTP/1.0\r\n\r\n' >&3; cat <&3`)
	_, body, _ := strings.Cut(response, "\r\n\r\n")
	var health struct{ Hub struct{ Subscribers int } }
	require.NoError(t, json.Unmarshal([]byte(body), &health))
	return health.Hub.Subscribers
}

func (p *composeProject) authorize(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+p.token)
}

// publish publishes one frame over HTTP and one over gRPC, without retries, and returns the
// position of the second.
func (p *composeProject) publish(ctx context.Context) (backlog.Position, error) {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, p.http+"/v1/events/news/sport", strings.NewReader("hello"))
	if err != nil {
		return backlog.Position{}, err
	}
	request.Header.Set("Authorization", "Bearer "+p.token)
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return backlog.Position{}, err
	}
	defer response.Body.Close()
	if body, _ := io.ReadAll(response.Body); response.StatusCode != http.StatusOK {
		return backlog.Position{}, fmt.Errorf("publish over HTTP: %s: %s", response.Status, body)
	}
	published, err := p.stub.Publish(p.authorize(ctx), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "news", Scope: "sport"}})
	return backlog.Position{Epoch: published.GetPosition().GetEpoch(), Sequence: published.GetPosition().GetSequence()}, err
}

// follow starts subscribers on every replica. The returned function publishes, and waits until all
// subscribers have received the frame.
func (p *composeProject) follow(t *testing.T) (awaitDelivery func()) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	var followers []*servicetest.Follower
	for i := range 9 {
		follower := servicetest.NewRecorder().NewFollower(fmt.Sprint(i), backlog.StreamName{Channel: "news", Scope: "sport"},
			servicetest.FollowerConfig{Client: func() fanfarev1.FanfareServiceClient { return p.stub }})
		wg.Go(func() { assert.NoError(t, follower.Run(p.authorize(t.Context()))) })
		require.NoError(t, follower.AwaitSubscribed(clienttest.Context(t)))
		followers = append(followers, follower)
	}
	for _, replica := range p.replicas(t) {
		require.Positive(t, p.subscribers(t, replica))
	}
	return func() {
		t.Helper()
		last, err := p.publish(t.Context())
		require.NoError(t, err)
		for _, follower := range followers {
			require.NoError(t, follower.AwaitFinalPosition(clienttest.Context(t), last))
		}
	}
}

// checkFault makes one replica sick, and checks that the others take over its work.
func (p *composeProject) checkFault(t *testing.T, inject func()) {
	p.awaitUp(t, 3)
	awaitDelivery := p.follow(t)
	inject()
	start := time.Now()
	p.awaitUp(t, 2)
	t.Logf("the proxy removed the replica within %.1f s", time.Since(start).Seconds())
	awaitDelivery()
	t.Logf("all subscribers were current within %.1f s", time.Since(start).Seconds())
	for range 20 {
		_, err := p.publish(t.Context())
		require.NoError(t, err)
		call, err := p.stub.Subscribe(p.authorize(clienttest.Context(t)), &fanfarev1.SubscribeRequest{Channel: "news", Scope: "sport"})
		require.NoError(t, err)
		_, err = call.Recv()
		require.NoError(t, err)
	}
}

func TestContainers_Compose(t *testing.T) {
	p := startCompose(t)

	t.Run("paths", func(t *testing.T) {
		for path, want := range map[string]bool{"/console/": true, "/metrics": false, "/v1/frames?channel=news": false} {
			_, ok := httpGet(p.http + path)
			require.Equal(t, want, ok, path)
		}
	})

	t.Run("other containers connect by name", func(t *testing.T) {
		const server = "fanfare:7420"
		token := p.docker(t, "compose", "exec", "-T", "fanfare", "fanfare", "token", "--edge", "--publish", "*", "--seal", "*", "--subscribe", "*")
		newContainer := []string{"compose", "run", "--no-deps", "-T", "--env", "FANFARE_TOKEN=" + token}
		edge := uniqueName()
		t.Cleanup(func() {
			if t.Failed() {
				out, _ := exec.Command(p.engine, "logs", edge).CombinedOutput()
				t.Logf("edge: %s", out)
			}
			p.docker(t, "rm", "--force", edge)
		})
		p.docker(t, append(newContainer, "--detach", "--name", edge, "--publish", "127.0.0.1::7480", "fanfare", "edge", "--server", server)...)
		p.docker(t, append(newContainer, "--rm", "fanfare", "publish", "--server", server, "news", "weather", "--data", "sunny", "--seal")...)

		edgeURL := "http://" + p.docker(t, "port", edge, "7480")
		testenv.Eventually(t, "the edge is ready", func() bool {
			_, ok := httpGet(edgeURL + "/healthz")
			return ok
		})
		request, err := http.NewRequestWithContext(clienttest.Context(t), http.MethodGet, edgeURL+"/v1/events/news/weather", nil)
		require.NoError(t, err)
		request.Header.Set("Authorization", "Bearer "+p.token)
		response, err := http.DefaultClient.Do(request)
		require.NoError(t, err)
		defer response.Body.Close()
		events, err := io.ReadAll(response.Body) // the response ends because the stream is sealed
		require.NoError(t, err)
		require.Contains(t, string(events), "data: sunny\n")
	})

	t.Run("replica cut off from PostgreSQL", func(t *testing.T) {
		ip := p.ip(t, p.replicas(t)[0])
		const psql = `psql --username fanfare --command 'SELECT pg_reload_conf()' `
		p.checkFault(t, func() {
			p.shell(t, "postgres", `cd "$PGDATA"; cp pg_hba.conf saved; { echo 'host all all `+ip+`/32 reject'; cat saved; } >pg_hba.conf;`+
				psql+`--command "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE client_addr = '`+ip+`'"`)
		})
		p.shell(t, "postgres", `cd "$PGDATA"; cat saved >pg_hba.conf;`+psql)
	})

	t.Run("paused replica", func(t *testing.T) {
		replica := p.replicas(t)[1]
		p.checkFault(t, func() {
			p.docker(t, "pause", replica)
			t.Cleanup(func() { p.docker(t, "unpause", replica) })
		})
	})

	t.Run("replacing replicas one at a time", func(t *testing.T) {
		script := testenv.ReadDoc(t, "docs/operations/installation.md").Block(t, "sh", "docker compose build\n")
		p.awaitUp(t, 3)
		old, awaitDelivery := p.replicas(t), p.follow(t)

		replace := exec.Command("sh", "-c", strings.ReplaceAll(script, "docker ", p.engine+" "))
		replace.Env = p.env
		var output strings.Builder
		replace.Stdout, replace.Stderr = &output, &output
		done := make(chan error, 1)
		go func() { done <- replace.Run() }()
		publishes := 0
		for ; len(done) == 0; publishes += 2 {
			_, err := p.publish(t.Context())
			assert.NoError(t, err)
			time.Sleep(20 * time.Millisecond)
		}
		require.NoError(t, <-done, output.String())
		t.Logf("%d publishes", publishes)

		awaitDelivery()
		replicas := p.replicas(t)
		require.Len(t, replicas, 3, output.String())
		for _, replica := range replicas {
			require.NotContains(t, old, replica, output.String())
		}
	})

	t.Run("proxy health check", func(t *testing.T) {
		proxy := p.docker(t, "compose", "ps", "--quiet", "proxy")
		health := func() string { return p.docker(t, "inspect", "--format", "{{.State.Health.Status}}", proxy) }
		require.Equal(t, "healthy", health())
		p.docker(t, "compose", "stop", "--timeout", "0", "fanfare")
		testenv.Eventually(t, "the proxy is unhealthy", func() bool { return health() == "unhealthy" })
	})
}

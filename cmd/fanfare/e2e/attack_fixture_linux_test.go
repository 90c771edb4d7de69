//go:build e2e

package e2e

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// port selects the port to attack: the server's gRPC or HTTP port, or the HTTP port of a
// "fanfare edge" relay.
type port string

const (
	grpcPort port = "grpc"
	httpPort port = "http"
	edgePort port = "edge"
)

// deployment is a server with JWT authentication and default limits. For attacks on
// edgePort, it also includes a "fanfare edge" process that relays the server's streams.
type deployment struct {
	t    testing.TB
	ctx  context.Context
	port port
	// target is the process under attack, and httpURL is the base URL of its HTTP port.
	target                     *servicetest.Process
	grpcAddress, httpURL       string
	tls                        *tls.Config // nil for plaintext
	attackerToken, victimToken string
	attackers                  sync.WaitGroup
	retries                    int // total number of retries made by the retry method
}

func deploy(t testing.TB, a attack, store string) *deployment {
	ctx, cancel := context.WithTimeout(t.Context(), 2*testenv.Timeout)
	t.Cleanup(cancel)
	d := &deployment{t: t, ctx: ctx, port: a.port}
	t.Cleanup(d.attackers.Wait)
	secretFile := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secretFile, []byte(strings.Repeat("0123456789abcdef", 4)), 0o600))
	token := func(flags string) string {
		return strings.TrimSpace(output(t, command(t, "token "+flags, "--jwt-secret-file", secretFile)))
	}
	d.attackerToken = token("--subject attacker --subscribe attacker --publish attacker")
	d.victimToken = token("--subject victim --subscribe victim/* --publish victim/*")

	flags := []string{"--jwt-secret-file", secretFile}
	var edgeFlags []string
	if a.tls {
		files := tlstest.New(t)
		flags = append(flags, "--tls-cert-file", files.Cert, "--tls-key-file", files.Key)
		edgeFlags = []string{"--tls-ca-file", files.CA}
		d.tls = &tls.Config{RootCAs: files.ClientConfig(t).RootCAs, ServerName: "localhost", NextProtos: []string{"h2"}}
	}
	d.target, d.grpcAddress = servicetest.Serve(t, append(flags, "--store", store)...)
	if a.port == edgePort {
		edge := command(t, "edge --http 127.0.0.1:0 --server", slices.Concat([]string{d.grpcAddress}, flags, edgeFlags)...)
		edge.Env = append(edge.Env, "FANFARE_TOKEN="+token("--subject edge --edge --subscribe * --quota-subscriptions 50000 --quota-calls 20000"))
		d.target = servicetest.Launch(t, edge)
	}
	d.httpURL = httpURL(t, d.target)
	return d
}

func (d *deployment) attackedAddress() string {
	if d.port == grpcPort {
		return d.grpcAddress
	}
	_, address, _ := strings.Cut(d.httpURL, "://")
	return address
}

// memoryMiB returns the target's resident set size from /proc/PID/status. Pass the field
// "VmRSS" for the current size or "VmHWM" for the peak.
func (d *deployment) memoryMiB(field string) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", d.target.PID()))
	require.NoError(d.t, err)
	_, value, _ := strings.Cut(string(status), field+":")
	var kib float64
	_, err = fmt.Sscan(value, &kib)
	require.NoError(d.t, err)
	return kib / 1024
}

// cpuSeconds returns the target's total CPU time from /proc/PID/stat; see proc_pid_stat(5).
func (d *deployment) cpuSeconds() float64 {
	const ticksPerSecond = 100
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", d.target.PID()))
	require.NoError(d.t, err)
	fields := strings.Fields(string(stat))
	var userTicks, systemTicks float64
	_, err = fmt.Sscan(fields[13]+" "+fields[14], &userTicks, &systemTicks)
	require.NoError(d.t, err)
	return (userTicks + systemTicks) / ticksPerSecond
}

// retry calls action until it succeeds, and fails the test if no call succeeds in 50
// retries (at least five seconds). Occasional failures are expected on a busy machine:
// during a connection flood, the server may evict a new connection before the client has
// sent its request, and a health check may time out.
func (d *deployment) retry(description string, action func() error) {
	err := action()
	for i := 0; err != nil && i < 50; i++ {
		d.retries++
		time.Sleep(100 * time.Millisecond)
		err = action()
	}
	require.NoError(d.t, err, description)
}

func (d *deployment) newGRPCConn() *grpc.ClientConn {
	creds := insecure.NewCredentials()
	if d.tls != nil {
		creds = credentials.NewTLS(d.tls)
	}
	conn, err := grpc.NewClient(d.grpcAddress, grpc.WithTransportCredentials(creds))
	require.NoError(d.t, err)
	d.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (d *deployment) withToken(token string) context.Context {
	return metadata.AppendToOutgoingContext(d.ctx, "authorization", "Bearer "+token)
}

// newHTTPClient returns a client that uses HTTP/2 if TLS is enabled, and HTTP/1.1 otherwise.
func (d *deployment) newHTTPClient() *http.Client {
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: d.tls.Clone(), ForceAttemptHTTP2: true}}
	d.t.Cleanup(client.CloseIdleConnections)
	return client
}

// request sends a JSON POST request, or a GET request if body is nil.
func (d *deployment) request(client *http.Client, path, token string, body []byte) (*http.Response, error) {
	request, err := http.NewRequestWithContext(d.ctx, http.MethodGet, d.httpURL+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if body != nil {
		request.Method = http.MethodPost
		request.Header.Set("Content-Type", "application/json")
	}
	if token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	return client.Do(request)
}

// readBody returns the body of a successful response.
func readBody(response *http.Response, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", response.Status, body)
	}
	return body, err
}

// probe checks health and scrapes metrics over a new connection to each port.
func (d *deployment) probe() error {
	client := d.newHTTPClient()
	for _, path := range []string{"/livez", "/healthz", "/metrics"} {
		if _, err := readBody(d.request(client, path, "", nil)); err != nil {
			return err
		}
	}
	response, err := healthgrpc.NewHealthClient(d.newGRPCConn()).Check(d.ctx, &healthgrpc.HealthCheckRequest{})
	if err == nil && response.GetStatus() != healthgrpc.HealthCheckResponse_SERVING {
		return fmt.Errorf("gRPC health status is %s", response.GetStatus())
	}
	return err
}

// newPublisher returns a function that publishes through the attacked port. An edge accepts
// no publishes, so in that case the function calls the server over gRPC.
func (d *deployment) newPublisher(token, channel string, payload []byte) (publish func() error) {
	request := &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: channel, Payload: payload}}
	if d.port == httpPort {
		client, body := d.newHTTPClient(), fmt.Appendf(nil, `{"frame": {"channel": %q, "payload_base64": %q}}`, channel, base64.StdEncoding.EncodeToString(payload))
		return func() error {
			_, err := readBody(d.request(client, "/v1/publish", token, body))
			return err
		}
	}
	client := fanfarev1.NewFanfareServiceClient(d.newGRPCConn())
	return func() error {
		_, err := client.Publish(d.withToken(token), request)
		return err
	}
}

// connectVictim subscribes through the attacked port as a legitimate client. The returned
// function publishes a frame and waits for its delivery.
func (d *deployment) connectVictim() (roundTrip func() error, err error) {
	subscribe := d.subscribeSSE
	if d.port == grpcPort {
		subscribe = d.subscribeGRPC
	}
	channel := "victim/" + rand.Text()
	receive, err := subscribe(channel)
	publish := d.newPublisher(d.victimToken, channel, []byte("marker"))
	return func() error {
		err := publish()
		for isFrame := false; err == nil && !isFrame; {
			isFrame, err = receive()
		}
		return err
	}, err
}

func (d *deployment) subscribeGRPC(channel string) (receive func() (isFrame bool, err error), err error) {
	stream, err := fanfarev1.NewFanfareServiceClient(d.newGRPCConn()).Subscribe(d.withToken(d.victimToken), &fanfarev1.SubscribeRequest{Channel: channel})
	return func() (bool, error) {
		response, err := stream.Recv()
		return len(response.GetFrames()) > 0, err
	}, err
}

func (d *deployment) subscribeSSE(channel string) (receive func() (isFrame bool, err error), err error) {
	response, err := d.request(d.newHTTPClient(), "/v1/events?channel="+channel, d.victimToken, nil)
	if err != nil {
		return nil, err
	}
	d.t.Cleanup(func() { _ = response.Body.Close() })
	lines := bufio.NewReader(response.Body)
	return func() (bool, error) {
		line, err := lines.ReadString('\n')
		return line == "data: marker\n", err
	}, nil
}

package cli

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

func (sh shell) withTLS(f tlstest.Files) shell {
	return sh.withEnv("FANFARE_TLS_CA_FILE="+f.CA, "FANFARE_TLS_CLIENT_CERT_FILE="+f.Cert, "FANFARE_TLS_CLIENT_KEY_FILE="+f.Key)
}

// httpsGet sends a request on a new connection, with HTTP/1.1 or HTTP/2.
func httpsGet(t *testing.T, config *tls.Config, major int, url string) (*http.Response, error) {
	transport := &http.Transport{TLSClientConfig: config.Clone(), ForceAttemptHTTP2: major == 2, DisableKeepAlives: true}
	response, err := (&http.Client{Transport: transport, Timeout: testenv.Timeout}).Get(url)
	if err == nil {
		t.Cleanup(func() { _ = response.Body.Close() })
		require.Equal(t, major, response.ProtoMajor)
	}
	return response, err
}

func openSecureEvents(t *testing.T, config *tls.Config, major int, base string) eventStream {
	response, err := httpsGet(t, config, major, base+"/v1/streams/c/s")
	require.NoError(t, err)
	events := eventStream{t, bufio.NewScanner(response.Body)}
	events.await("fanfare.caught_up")
	return events
}

func TestTLS_InvalidFlags(t *testing.T) {
	t.Parallel()
	f, other := tlstest.New(t), tlstest.New(t)
	sh := newShell(t).withEnv("FANFARE_STORE=sqlite::memory:")
	sh.run("serve --tls-client-ca-file", f.CA).expectError(exitUsage, "--tls-cert-file")
	sh.run("edge --tls-cert-file", f.Cert).expectError(exitUsage, "--tls-key-file")
	sh.run("serve --tls-cert-file", f.Cert, "--tls-key-file", other.Key).expectError(exitUsage, other.Key, "does not match")
	sh.run("edge --tls-ca-file", f.Key).expectError(exitUsage, f.Key, "no PEM certificate")
	sh.run("health --tls-ca-file /nowhere").expectError(exitUsage, "/nowhere")
	sh.run("health --tls-client-cert-file", f.Cert).expectError(exitUsage, "--tls-client-key-file")
}

func TestTLS_VerifiesServer(t *testing.T) {
	t.Parallel()
	f := tlstest.New(t)
	s := startServer(t, "--tls-cert-file", f.Cert, "--tls-key-file", f.Key)
	s.mustRun("health --timeout 0 --tls-server-name localhost --tls-ca-file", f.CA)
	s.run("health --timeout 0 --tls-server-name other.example --tls-ca-file", f.CA).expectError(exitFailed, "not other.example", "--tls-server-name")
	startServer(t).run("health --timeout 0 --tls").expectError(exitFailed, "does not use TLS")
	_, _ = x509.SystemCertPool() // loading the roots must not count against the connect timeout
	s.run("health --timeout 0 --tls").expectError(exitFailed, "x509", "--tls-ca-file")
	s.run("health --timeout 0").expectError(exitFailed)
	s.start(edgeOnFreePort, "--tls").await("cannot reach a server")
}

func TestTLS_VerifiesClients(t *testing.T) {
	t.Parallel()
	f, other := tlstest.New(t), tlstest.New(t)
	other.CA = f.CA
	s := startServer(t, f.ServerFlags()...)
	s.run("health --timeout 0 --tls-ca-file", f.CA).expectError(exitFailed, "--tls-client-cert-file")
	s.withTLS(other).run("health --timeout 0").expectError(exitFailed, "--tls-client-cert-file")
	for _, config := range []*tls.Config{other.ClientConfig(t), {RootCAs: f.ClientConfig(t).RootCAs}} {
		_, err := httpsGet(t, config, 1, s.url()+"/healthz")
		require.Error(t, err)
	}
	response, err := httpsGet(t, f.ClientConfig(t), 2, s.url()+"/v1/list-streams")
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)

	sh := s.withTLS(f)
	sh.mustRun("publish chat s --data x")
	require.Equal(t, "x\n", sh.mustRun("subscribe chat s --count 1"))
	sh.mustRun("work enqueue c g --data x")
	testenv.Eventually(t, "completion lists the channel", func() bool { return strings.Contains(sh.mustRun("__complete subscribe c"), "chat\n") })
	sh.start("bench publish one-caller --time 1h")
	testenv.Eventually(t, "the benchmark publishes", func() bool { return strings.Contains(sh.mustRun("streams --json"), "bench") })
}

func TestTLS_LogsFailedHandshakes(t *testing.T) {
	t.Parallel()
	f, other := tlstest.New(t), tlstest.New(t)
	other.CA = f.CA
	// All test CAs have the same name. Use the server's own certificate as the client CA,
	// so that the server asks for an issuer that the client's certificate does not have.
	s := startServer(t, "--tls-cert-file", f.Cert, "--tls-key-file", f.Key, "--tls-client-ca-file", f.Cert)
	s.withTLS(other).run("health --timeout 0").expectError(exitFailed)
	s.await(`"TLS handshake failed" peer.address=127.* unknown authority`)
	_, err := httpsGet(t, &tls.Config{RootCAs: f.ClientConfig(t).RootCAs}, 1, s.url()+"/healthz")
	require.Error(t, err)
	s.await(`"TLS handshake failed" peer.address=127.* provide a certificate`)
}

func TestTLS_UnixSocketsStayPlaintext(t *testing.T) {
	t.Parallel()
	f := tlstest.New(t)
	s := startServer(t, append(f.ServerFlags(), "--grpc", socketAddress(t))...)
	s.mustRun("health --timeout 0")
	s.withTLS(f).mustRun("health --timeout 0")
}

// The subscriptions use the generated client, which cannot hide a dropped stream by
// reconnecting.
func TestTLS_RotationKeepsStreamsAndLimits(t *testing.T) {
	t.Parallel()
	f := tlstest.New(t)
	before := f.ClientConfig(t)
	s := startServer(t, append(f.ServerFlags(), "--http-max-connections", "2")...)
	browsers := []eventStream{openSecureEvents(t, before, 1, s.url()), openSecureEvents(t, before, 2, s.url())}
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	var streams []fanfarev1.FanfareService_SubscribeClient
	for range 10 {
		conn, err := clientlib.Connect([]string{s.address}, grpc.WithTransportCredentials(credentials.NewTLS(before)))
		require.NoError(t, err)
		defer conn.Close()
		for range 100 {
			stream, err := fanfarev1.NewFanfareServiceClient(conn).Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "c", Scope: "s"})
			require.NoError(t, err)
			streams = append(streams, stream)
		}
	}
	awaitAll := func(done func(*fanfarev1.SubscribeResponse) bool) {
		for _, stream := range streams {
			for found := false; !found; {
				response, err := stream.Recv()
				require.NoError(t, err)
				found = done(response)
			}
		}
	}
	awaitAll(func(r *fanfarev1.SubscribeResponse) bool { return r.GetCaughtUp() != nil })

	replaceFile(t, f.Key, "half written")
	for range 2 {
		_, err := httpsGet(t, before, 1, s.url()+"/livez")
		require.NoError(t, err)
	}
	require.Len(t, s.err.Lines("TLS reload failed"), 1)

	f.Rotate(t)
	s.withTLS(f).mustRun("publish c s --data x")
	awaitAll(func(r *fanfarev1.SubscribeResponse) bool { return len(r.GetFrames()) == 1 })
	for _, browser := range browsers {
		browser.await("^data: x$")
	}
	after := f.ClientConfig(t)
	_, err := httpsGet(t, &tls.Config{RootCAs: after.RootCAs, Certificates: before.Certificates}, 1, s.url()+"/livez")
	require.Error(t, err, "the old client CA is still trusted")
	response, err := httpsGet(t, after, 2, s.url()+"/v1/streams/c/s")
	require.NoError(t, err)
	eventStream{t, bufio.NewScanner(response.Body)}.await("LIMIT_REACHED")
}

func TestTLS_EdgeReloadsBothSides(t *testing.T) {
	t.Parallel()
	internal, public := tlstest.New(t), tlstest.New(t)
	s := startServer(t, internal.ServerFlags()...)
	proxy := pgtest.Proxy(t, s.address)
	url := s.withTLS(internal).withServer(proxy.Addr()).start(edgeOnFreePort, public.ServerFlags()...).url()
	public.Rotate(t)
	events := openSecureEvents(t, public.ClientConfig(t), 2, url)
	internal.Rotate(t)
	proxy.Cut()
	s.withTLS(internal).mustRun("publish c s --data x")
	events.await("^data: x$")
}

func TestTLS_ExpiryMetric(t *testing.T) {
	t.Parallel()
	const metric = "fanfare_tls_certificate_expiry_timestamp_seconds"
	f, intermediate := tlstest.New(t), tlstest.New(t)
	f.RotateWithExpiry(t, time.Unix(5e9, 0))
	s := startServer(t, append(f.ServerFlags(), "--metrics-addr", "127.0.0.1:0")...)
	edge := s.withTLS(f).start(edgeOnFreePort).url()
	require.NotContains(t, awaitMetrics(t, edge, metric+`{usage="client"} 5e+09`), `usage="server"`)

	f.RotateWithExpiry(t, time.Unix(6e9, 0))
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 6e+09`)

	intermediate.RotateWithExpiry(t, time.Unix(4e9, 0))
	leaf, err := os.ReadFile(f.Cert)
	require.NoError(t, err)
	issuer, err := os.ReadFile(intermediate.CA)
	require.NoError(t, err)
	replaceFile(t, f.Cert, string(leaf)+string(issuer))
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 4e+09`)

	replaceFile(t, f.Cert, "half written")
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 4e+09`)
}

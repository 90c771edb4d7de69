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
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

func (sh shell) withTLS(certs tlstest.Files) shell {
	return sh.withEnv("FANFARE_TLS_CA_FILE="+certs.CA, "FANFARE_TLS_CLIENT_CERT_FILE="+certs.Cert, "FANFARE_TLS_CLIENT_KEY_FILE="+certs.Key)
}

// httpsGet sends a request on a new connection, with HTTP/1.1 or HTTP/2.
func httpsGet(t *testing.T, config *tls.Config, httpVersion int, url string) (*http.Response, error) {
	transport := &http.Transport{TLSClientConfig: config.Clone(), ForceAttemptHTTP2: httpVersion == 2, DisableKeepAlives: true}
	response, err := (&http.Client{Transport: transport, Timeout: testenv.Timeout}).Get(url)
	if err == nil {
		t.Cleanup(func() { _ = response.Body.Close() })
		require.Equal(t, httpVersion, response.ProtoMajor)
	}
	return response, err
}

func openHTTPSEventStream(t *testing.T, config *tls.Config, httpVersion int, base string) eventStream {
	response, err := httpsGet(t, config, httpVersion, base+"/v1/events/c/s")
	require.NoError(t, err)
	events := eventStream{t, bufio.NewScanner(response.Body)}
	events.await("fanfare.caught_up")
	return events
}

func TestTLS_InvalidFlags(t *testing.T) {
	t.Parallel()
	certs, otherCerts := tlstest.New(t), tlstest.New(t)
	sh := newShell(t).withEnv("FANFARE_STORE=sqlite::memory:")
	sh.run("serve --tls-client-ca-file", certs.CA).expectError(exitUsage, "--tls-cert-file")
	sh.run("edge --tls-cert-file", certs.Cert).expectError(exitUsage, "--tls-key-file")
	sh.run("serve --tls-cert-file", certs.Cert, "--tls-key-file", otherCerts.Key).expectError(exitUsage, otherCerts.Key, "does not match")
	sh.run("edge --tls-ca-file", certs.Key).expectError(exitUsage, certs.Key, "no PEM certificate")
	sh.run("health --tls-ca-file /nowhere").expectError(exitUsage, "/nowhere")
	sh.run("health --tls-client-cert-file", certs.Cert).expectError(exitUsage, "--tls-client-key-file")
}

func TestTLS_VerifiesServer(t *testing.T) {
	t.Parallel()
	certs := tlstest.New(t)
	s := startServer(t, "--tls-cert-file", certs.Cert, "--tls-key-file", certs.Key)
	s.mustRun("health --timeout 0 --tls-server-name localhost --tls-ca-file", certs.CA)
	s.run("health --timeout 0 --tls-server-name other.example --tls-ca-file", certs.CA).expectError(exitFailed, "not other.example", "--tls-server-name")
	startServer(t).run("health --timeout 0 --tls").expectError(exitFailed, "does not use TLS")
	_, _ = x509.SystemCertPool() // preload the system CAs, so that loading them does not use up the connect timeout
	s.run("health --timeout 0 --tls").expectError(exitFailed, "x509", "--tls-ca-file")
	s.run("health --timeout 0").expectError(exitFailed)
	s.start(edgeOnFreePort, "--tls").await("cannot reach a server")
}

func TestTLS_VerifiesClients(t *testing.T) {
	t.Parallel()
	certs, otherCerts := tlstest.New(t), tlstest.New(t)
	otherCerts.CA = certs.CA
	s := startServer(t, certs.ServerFlags()...)
	s.run("health --timeout 0 --tls-ca-file", certs.CA).expectError(exitFailed, "--tls-client-cert-file")
	s.withTLS(otherCerts).run("health --timeout 0").expectError(exitFailed, "--tls-client-cert-file")
	for _, config := range []*tls.Config{otherCerts.ClientConfig(t), {RootCAs: certs.ClientConfig(t).RootCAs}} {
		_, err := httpsGet(t, config, 1, s.url()+"/healthz")
		require.Error(t, err)
	}
	response, err := httpsGet(t, certs.ClientConfig(t), 2, s.url()+"/v1/streams")
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode)

	sh := s.withTLS(certs)
	sh.mustRun("publish chat s --data x")
	require.Equal(t, "x\n", sh.mustRun("subscribe chat s --count 1"))
	sh.mustRun("task enqueue c g --data x")
	testenv.Eventually(t, "completion lists the channel", func() bool { return strings.Contains(sh.mustRun("__complete subscribe c"), "chat\n") })
	sh.start("bench latency --time 1h")
	testenv.Eventually(t, "the benchmark publishes", func() bool { return strings.Contains(sh.mustRun("streams --json"), "bench") })
}

func TestTLS_LogsFailedHandshakes(t *testing.T) {
	t.Parallel()
	certs, otherCerts := tlstest.New(t), tlstest.New(t)
	otherCerts.CA = certs.CA
	// This test needs a client CA whose name differs from the issuer of the client's
	// certificate. All test CAs have the same name, so use the server's own certificate as
	// the client CA.
	s := startServer(t, "--tls-cert-file", certs.Cert, "--tls-key-file", certs.Key, "--tls-client-ca-file", certs.Cert)
	s.withTLS(otherCerts).run("health --timeout 0").expectError(exitFailed)
	s.await(`"TLS handshake failed" peer.address=127.* unknown authority`)
	_, err := httpsGet(t, &tls.Config{RootCAs: certs.ClientConfig(t).RootCAs}, 1, s.url()+"/healthz")
	require.Error(t, err)
	s.await(`"TLS handshake failed" peer.address=127.* provide a certificate`)
}

func TestTLS_UnixSocketsStayPlaintext(t *testing.T) {
	t.Parallel()
	certs := tlstest.New(t)
	s := startServer(t, append(certs.ServerFlags(), "--grpc", socketAddress(t))...)
	s.mustRun("health --timeout 0")
	s.withTLS(certs).mustRun("health --timeout 0")
}

// Rotating certificates must not interrupt open streams. The test subscribes with the
// generated gRPC client, because clientlib would reconnect and hide an interruption.
func TestTLS_RotationKeepsStreamsAndLimits(t *testing.T) {
	t.Parallel()
	certs := tlstest.New(t)
	oldConfig := certs.ClientConfig(t)
	s := startServer(t, append(certs.ServerFlags(), "--http-max-connections", "2")...)
	browsers := []eventStream{openHTTPSEventStream(t, oldConfig, 1, s.url()), openHTTPSEventStream(t, oldConfig, 2, s.url())}
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	var streams []fanfarev1.FanfareService_SubscribeClient
	for range 10 {
		conn, err := grpc.NewClient(s.address, grpc.WithTransportCredentials(credentials.NewTLS(oldConfig)))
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

	replaceFile(t, certs.Key, "half written")
	for range 2 {
		_, err := httpsGet(t, oldConfig, 1, s.url()+"/livez")
		require.NoError(t, err)
	}
	s.await("TLS reload failed")

	certs.Rotate(t)
	s.withTLS(certs).mustRun("publish c s --data x")
	awaitAll(func(r *fanfarev1.SubscribeResponse) bool { return len(r.GetFrames()) == 1 })
	for _, browser := range browsers {
		browser.await("^data: x$")
	}
	newConfig := certs.ClientConfig(t)
	_, err := httpsGet(t, &tls.Config{RootCAs: newConfig.RootCAs, Certificates: oldConfig.Certificates}, 1, s.url()+"/livez")
	require.Error(t, err, "a client certificate from the old CA must be rejected")
	// The two event streams opened before the rotation still count against --http-max-connections.
	response, err := httpsGet(t, newConfig, 2, s.url()+"/v1/events/c/s")
	require.NoError(t, err)
	eventStream{t, bufio.NewScanner(response.Body)}.await("LIMIT_REACHED")
	require.Len(t, s.err.Lines("TLS reload failed"), 1)
}

func TestTLS_EdgeReloadsServerAndClientCertificates(t *testing.T) {
	t.Parallel()
	internalCerts, publicCerts := tlstest.New(t), tlstest.New(t)
	s := startServer(t, internalCerts.ServerFlags()...)
	proxy := pgtest.Proxy(t, s.address)
	url := s.withTLS(internalCerts).withServer(proxy.Addr()).start(edgeOnFreePort, publicCerts.ServerFlags()...).url()
	publicCerts.Rotate(t)
	events := openHTTPSEventStream(t, publicCerts.ClientConfig(t), 2, url)
	internalCerts.Rotate(t)
	proxy.Cut()
	s.withTLS(internalCerts).mustRun("publish c s --data x")
	events.await("^data: x$")
}

func TestTLS_ExpiryMetric(t *testing.T) {
	t.Parallel()
	const metric = "fanfare_tls_certificate_expiry_timestamp_seconds"
	certs, intermediate := tlstest.New(t), tlstest.New(t)
	certs.RotateWithExpiry(t, time.Unix(5e9, 0))
	s := startServer(t, append(certs.ServerFlags(), "--metrics-addr", "127.0.0.1:0")...)
	edge := s.withTLS(certs).start(edgeOnFreePort).url()
	require.NotContains(t, awaitMetrics(t, edge, metric+`{usage="client"} 5e+09`), `usage="server"`)

	certs.RotateWithExpiry(t, time.Unix(6e9, 0))
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 6e+09`)

	// The metric reports the earliest expiry in the certificate chain.
	intermediate.RotateWithExpiry(t, time.Unix(4e9, 0))
	leaf, err := os.ReadFile(certs.Cert)
	require.NoError(t, err)
	issuer, err := os.ReadFile(intermediate.CA)
	require.NoError(t, err)
	replaceFile(t, certs.Cert, string(leaf)+string(issuer))
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 4e+09`)

	// A failed reload leaves the metric unchanged.
	replaceFile(t, certs.Cert, "half written")
	awaitMetrics(t, s.metricsURL(), metric+`{usage="server"} 4e+09`)
}

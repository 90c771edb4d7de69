package app

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/credentials"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// Liveness probes use TLS even while the server waits for the database.
func TestStartupServer_TLS(t *testing.T) {
	f, logger := tlstest.New(t), slog.New(slog.DiscardHandler)
	certificates, err := LoadCertificates(TLSFiles{Cert: f.Cert, Key: f.Key, CA: f.CA}, logger)
	require.NoError(t, err)
	lis, err := listen(t.Context(), "grpc", "127.0.0.1:0", logger)
	require.NoError(t, err)
	defer lis.Close()
	s := &server{cfg: ServeConfig{Service: service.Config{Credentials: credentials.NewTLS(certificates.ServerConfig())}}}
	defer serveStartup(lis, s.placeholderService()).stop()
	conn, err := Dial([]string{dialAddress(lis)}, certificates.ClientCredentials(""))
	require.NoError(t, err)
	defer conn.Close()
	response, err := healthgrpc.NewHealthClient(conn).Check(t.Context(), &healthgrpc.HealthCheckRequest{Service: service.LivenessService})
	require.NoError(t, err)
	require.Equal(t, healthgrpc.HealthCheckResponse_SERVING, response.GetStatus())
}

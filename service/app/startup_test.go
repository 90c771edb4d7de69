package app

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

// The temporary server that answers health checks while Fanfare waits for the database
// must use the configured TLS certificates.
func TestStartupServer_TLS(t *testing.T) {
	files, logger := tlstest.New(t), slog.New(slog.DiscardHandler)
	certificates, err := LoadCertificates(TLSFiles{Cert: files.Cert, Key: files.Key, CA: files.CA}, logger)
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

func TestStartupServer_KnowsEveryHealthService(t *testing.T) {
	lis, err := listen(t.Context(), "grpc", "127.0.0.1:0", slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	defer lis.Close()
	defer serveStartup(lis, (&server{}).placeholderService()).stop()
	conn, err := Dial([]string{dialAddress(lis)}, insecure.NewCredentials())
	require.NoError(t, err)
	defer conn.Close()
	for _, name := range []string{"", service.StableService, "fanfare.v1.FanfareService", "fanfare.v1.TaskService"} {
		response, err := healthgrpc.NewHealthClient(conn).Check(t.Context(), &healthgrpc.HealthCheckRequest{Service: name})
		require.NoError(t, err, name)
		require.Equal(t, healthgrpc.HealthCheckResponse_NOT_SERVING, response.GetStatus(), name)
	}
}

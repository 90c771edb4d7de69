package cli

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/app"
)

func TestForwardedClients(t *testing.T) {
	t.Parallel()
	const local, remote = "127.0.0.1", "203.0.113.7"
	secretFile := tempFile(t, testSecret)
	bearer := "Bearer " + signToken(t, "--subscribe *")
	for name, c := range map[string]struct {
		flags                 []string
		client, authorization string
		want                  codes.Code
	}{
		"local client":             {nil, local, "", codes.OK},
		"remote client":            {nil, remote, "", codes.PermissionDenied},
		"unverified token":         {nil, remote, bearer, codes.PermissionDenied},
		"allowed":                  {[]string{"--insecure-allow-remote"}, remote, "", codes.OK},
		"keys, with a token":       {[]string{"--jwt-secret-file", secretFile}, remote, bearer, codes.OK},
		"keys, without token":      {[]string{"--jwt-secret-file", secretFile}, remote, "", codes.Unauthenticated},
		"keys, local and no token": {[]string{"--jwt-secret-file", secretFile}, local, "", codes.Unauthenticated},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			headers := []string{"X-Forwarded-For", c.client}
			if c.authorization != "" {
				headers = append(headers, "Authorization", c.authorization)
			}
			tcp, socket := startServer(t, c.flags...), startServer(t, append([]string{"--grpc", socketAddress(t)}, c.flags...)...)
			for _, s := range []*server{tcp, socket} {
				conn, err := app.Dial([]string{s.address}, nil)
				require.NoError(t, err)
				t.Cleanup(func() { _ = conn.Close() })
				ctx, client := metadata.AppendToOutgoingContext(t.Context(), headers...), fanfarev1.NewFanfareServiceClient(conn)
				_, err = client.ListStreams(ctx, &fanfarev1.ListStreamsRequest{})
				require.Equal(t, c.want, status.Code(err), s.address)
				subscription, err := client.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "c"})
				require.NoError(t, err)
				_, err = subscription.Recv()
				require.Equal(t, c.want, status.Code(err), s.address)
				_, err = healthgrpc.NewHealthClient(conn).Check(ctx, &healthgrpc.HealthCheckRequest{})
				require.NoError(t, err)
			}

			want := map[codes.Code]int{codes.OK: http.StatusOK, codes.PermissionDenied: http.StatusForbidden, codes.Unauthenticated: http.StatusUnauthorized}[c.want]
			require.Equal(t, want, httpStatus(t, socket.url()+"/v1/streams", headers...))
			for _, process := range []*job{socket.job, socket.start(edgeOnFreePort, c.flags...)} {
				require.Equal(t, want, httpStatus(t, process.url()+"/v1/events/c/s", headers...))
				require.Equal(t, http.StatusOK, httpStatus(t, process.url()+"/livez", headers...))
				if c.want == codes.PermissionDenied {
					process.await("HTTP request refused.*" + remote + ".*--insecure-allow-remote")
				}
			}
		})
	}
}
